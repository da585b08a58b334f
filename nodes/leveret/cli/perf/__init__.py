"""The `leveret perf` command: its options, live display and result tables."""
