"""Message tracing: nodes record what happens to messages, and replicate the events."""
