"""The arguments of queues and the keys of policies."""
