"""Where did my message go: its timeline, searches inside queues, and why a queue is slow."""
