"""Runs operations on this node, on a queue's leader or on all nodes.

`jobs` and `management` define the operations. This package has what both of them need.
"""
