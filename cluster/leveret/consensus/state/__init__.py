"""Applies a group's log to its state machine, exactly once per command."""
