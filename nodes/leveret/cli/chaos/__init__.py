"""`leveret chaos`, which breaks a cluster under a user's application. Start with `run.py`."""
