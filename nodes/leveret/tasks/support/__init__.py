"""Small helpers that several packages of the task queue share."""
