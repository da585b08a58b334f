"""Celery mode, and what only imitates Celery or kombu. No other folder imports it."""
