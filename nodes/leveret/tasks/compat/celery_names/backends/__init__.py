"""Celery's result backend interface."""
