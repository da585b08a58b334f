"""Leveret's extensions for quick failover, shared by the broker and the client.

A client asks for each with a client property. Other brokers ignore them.

Spec: docs/reference/amqp.md, "Quick failover".
"""

from __future__ import annotations

from typing import Final

QUICK_HEARTBEATS: Final = "quick_heartbeats"
"""A capability of the broker, and a client property that asks it to use the capability.

The broker then sends a heartbeat every `QUICK_HEARTBEAT_INTERVAL_S`. It still waits for the client
as long as they have negotiated, so a pause in the client doesn't cost it the connection."""
QUICK_HEARTBEAT_INTERVAL_S: Final = 2 / 3

CLIENT_ID: Final = "failover_id"
"""The client property with a random text that stays the same when the client reconnects."""
LOGIN_COUNT: Final = "failover_logins"
"""The client property that counts the client's logins. A later login replaces an earlier one."""
