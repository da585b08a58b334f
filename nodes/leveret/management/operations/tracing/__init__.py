"""Troubleshooting operations: message timelines, message search and queue diagnosis."""
