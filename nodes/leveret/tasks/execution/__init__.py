"""Runs a task's function, in a worker or in the caller's process."""
