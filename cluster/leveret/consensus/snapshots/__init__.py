"""Retains, transfers and backs up the snapshots of Raft groups."""
