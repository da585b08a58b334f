"""A stub for programs that set options in `celery.concurrency`. Leveret has its own pools."""
