"""The replicated state of queues, and the state machine that changes it."""
