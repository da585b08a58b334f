"""Revokes calls of tasks. See docs/decisions/0040-a-cancel-is-kept-by-key.md."""
