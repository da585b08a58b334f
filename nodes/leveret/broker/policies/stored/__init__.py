"""The rules for policies and system queues that earlier releases have stored."""
