"""Repairs a node's data folder, and salvages what it can if no intact copy exists."""
