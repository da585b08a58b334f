"""Publishes a call's result, retry, failure, progress and events."""
