"""The names of the queues that sessions are made of. Pure.

Beginning and end of a session's queue are RabbitMQ's, so that permissions written for it fit.
"""

from __future__ import annotations

from typing import Final

from .reasons import MqttError, Reason

EXCHANGE: Final = "amq.topic"
"""What all MQTT clients publish to."""

_SESSION: Final = "mqtt-subscription-"
_SHARED: Final = "mqtt-subscription-share-"
_RETAINED: Final = "mqtt-retained-"

NAME_OCTETS_MAX: Final = 255
RETAINED_TOPIC_OCTETS_MAX: Final = NAME_OCTETS_MAX - len(_RETAINED)


def session_queue(client_id: str) -> str:
    """Return the name of the queue of a session that outlives its connection."""
    return f"{_SESSION}{client_id}qos1"


def passing_queue(client_id: str, qos: str, mark: str) -> str:
    """Return the name of a queue that goes with its connection.

    mark: the connection's, so that nobody waits for the end of an earlier one of the same client.
    """
    return f"{_SESSION}{client_id}.{mark}{qos}"


def shared_queue(group: str, binding_key: str) -> str:
    """Return the name of the queue from which the members of a group take turns.

    Raises:
        MqttError: there is none so long.
    """
    name = f"{_SHARED}{group}-{binding_key}"
    if len(name.encode()) > NAME_OCTETS_MAX:
        raise MqttError(
            Reason.TOPIC_FILTER_INVALID,
            "the shared subscription is too long. Its group name and topic filter may have at "
            f"most {NAME_OCTETS_MAX - len(_SHARED)} bytes together",
        )
    return name


def retained_queue(routing_key: str) -> str:
    """Return the name of the queue that has the retained message of a topic."""
    return f"{_RETAINED}{routing_key}"


def retained_key(queue: str) -> str | None:
    """Return the routing key whose retained message a queue has; None if it is another queue."""
    return queue.removeprefix(_RETAINED) if queue.startswith(_RETAINED) else None
