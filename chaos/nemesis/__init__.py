"""Faults for real clusters. Each is a context manager that injects the fault, then heals it."""
