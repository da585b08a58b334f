"""Readers of what older formats stored."""
