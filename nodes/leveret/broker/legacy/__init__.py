"""Support for clusters that may still have nodes of older releases."""
