"""A worker's bookkeeping before a call starts: prefetch, duplicates and revocations."""
