"""Turns signatures into messages and sends them. `Producer` is the entry point.

`planner` assigns task IDs and decides which messages to send. `message_builder` builds them, after
`options` has validated the options. `unique` prevents duplicate calls.
"""

from .producer import Producer

__all__ = ["Producer"]
