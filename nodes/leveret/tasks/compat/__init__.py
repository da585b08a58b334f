"""Adapters for an installed Celery or kombu, and for hooks that expect their own thread."""
