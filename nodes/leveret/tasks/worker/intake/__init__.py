"""What a worker knows and keeps before a call starts: prefetch, duplicates and revocations."""
