"""Wills and retained messages in older formats. Only `stores.py` imports this package."""
