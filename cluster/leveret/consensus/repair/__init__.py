"""Repair of damaged log entries and snapshots from the other replicas."""
