"""Readers of the histories that earlier releases have stored."""
