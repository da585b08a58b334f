"""Answers the requests of `extensions.waiting_calls`, which `unique` and `ordered_by` rely on."""
