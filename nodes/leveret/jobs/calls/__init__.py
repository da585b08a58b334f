"""Finds, reads and removes calls."""
