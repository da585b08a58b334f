"""What programs import from `celery.fixups`."""
