"""Imports the hot-path message functions from the C extension, or else from pure Python."""

from __future__ import annotations

from typing import Final

try:
    from leveret.amqp import _messages as messages
except ImportError:
    from leveret.amqp import messages  # type: ignore[no-redef]

take_messages: Final = messages.take_messages
frame_delivery: Final = messages.frame_delivery
IS_COMPILED: Final = messages.__name__.endswith("._messages")
