"""What a worker publishes about a call: its result, retry, failure, progress and events."""
