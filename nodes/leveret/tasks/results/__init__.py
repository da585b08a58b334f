"""The handles of results, and how results reach a process. Start with `reader.py`."""
