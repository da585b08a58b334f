"""The modules of `celery.contrib`."""
