"""The names that programs import from `celery.fixups`."""
