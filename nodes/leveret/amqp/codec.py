"""Imports the hot-path message functions from the C extension, or else from pure Python."""

from __future__ import annotations

from typing import Final

# A module that was compiled from older source may lack a name. It isn't used then, either.
try:
    from leveret.amqp._messages import frame_delivery, summarize_records, take_messages
except ImportError:
    from leveret.amqp.messages import frame_delivery, summarize_records, take_messages

IS_COMPILED: Final = take_messages.__module__.endswith("._messages")

__all__ = ["IS_COMPILED", "frame_delivery", "summarize_records", "take_messages"]
