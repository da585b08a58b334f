"""Answers the request of `extensions.waiting_calls`, which `unique` relies on."""
