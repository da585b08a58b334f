"""The capabilities that a broker has announced."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields


@dataclass(frozen=True)
class Capabilities:
    """The broker's extensions. Each field has the name under which the broker announces it."""

    confirmed_acks: bool = False
    dead_letter_query: bool = False
    direct_reply_to: bool = False
    outcomes: bool = False
    owners: bool = False
    publisher_deduplication: bool = False
    publisher_renumbering: bool = False
    quick_heartbeats: bool = False
    release: bool = False
    stream_keys: bool = False
    system_queues: bool = False
    resumable_consumers: bool = False
    key_watches: bool = False
    run_states: bool = False
    revocations: bool = False
    failures_after_ack: bool = False
    keep_alives: bool = False

    @property
    def is_leveret(self) -> bool:
        """Whether the broker has what all versions of Leveret have, such as `x-delay`."""
        return self.publisher_deduplication


def read_capabilities(server_properties: Mapping[str, object]) -> Capabilities:
    """Read connection.start. Capabilities that depend on the format are separate properties."""
    table = server_properties.get("capabilities")
    announced = {**server_properties, **(table if isinstance(table, dict) else {})}
    return Capabilities(*(announced.get(one.name) is True for one in fields(Capabilities)))
