"""Runs all Raft groups of one node."""
