"""Policies: settings that apply to the queues and exchanges that match a pattern."""
