"""The nodes' half of tasks: calls, revocations, unique keys, limits, schedules and runs.

The operations in this package are requests between nodes. Operators' commands are in `management`.
"""
