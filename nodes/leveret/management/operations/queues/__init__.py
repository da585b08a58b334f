"""What an operator can do with queues."""
