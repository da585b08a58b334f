"""The `leveret` command line."""
