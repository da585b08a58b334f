"""The current app and task, and the worker's side of a task."""
