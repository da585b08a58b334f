"""Makes the installed kombu work together with Leveret, after `install_as_celery()`."""
