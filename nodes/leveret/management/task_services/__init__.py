"""The nodes' half of tasks: it revokes calls, wakes stuck runs and expires finished ones.

`server/boot.py` starts the loops, and gives the broker the functions that answer clients. The
operations in this package are requests between nodes. Operators' commands are in `operations`.
"""
