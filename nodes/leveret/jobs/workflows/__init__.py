"""Watches, wakes and expires workflow runs, and reports their states to clients."""
