"""Stores and changes the limits of tasks and workflows."""
