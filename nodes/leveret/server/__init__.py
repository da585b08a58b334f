"""Assembles a node from its parts, and starts, stops, backs up and restores it."""
