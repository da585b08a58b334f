"""The command line, at the path where programs expect it: `celery.bin`."""
