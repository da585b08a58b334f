"""Apps and workers for tests, as programs import them from `celery.contrib.testing`."""
