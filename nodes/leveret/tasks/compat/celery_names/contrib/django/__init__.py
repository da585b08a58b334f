"""Provides the names of `celery.contrib.django`.

Leveret's own Django integration is in `leveret.tasks.django`.
"""
