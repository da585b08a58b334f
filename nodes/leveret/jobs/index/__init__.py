"""Indexes the calls in the queues that this node leads."""
