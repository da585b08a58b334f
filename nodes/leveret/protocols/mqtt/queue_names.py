"""The names of the queues that store MQTT sessions and retained messages. No I/O.

A session queue has the same prefix and suffix as in RabbitMQ, so existing permissions still match.
"""

from __future__ import annotations

from typing import Final

from .reasons import MqttError, ReasonCode

_SESSION_PREFIX: Final = "mqtt-subscription-"
_SHARED_PREFIX: Final = "mqtt-subscription-share-"
_RETAINED_PREFIX: Final = "mqtt-retained-"

NAME_BYTES_MAX: Final = 255
RETAINED_TOPIC_BYTES_MAX: Final = NAME_BYTES_MAX - len(_RETAINED_PREFIX)


def session_queue_name(client_id: str) -> str:
    """Return the name of the queue of a session that outlives its connection."""
    return f"{_SESSION_PREFIX}{client_id}qos1"


def transient_queue_name(client_id: str, qos: str, connection_token: str) -> str:
    """Return the name of a queue that is deleted with its connection.

    connection_token: unique per connection, so that a reconnecting client needn't wait for its old
        queue's deletion.
    """
    return f"{_SESSION_PREFIX}{client_id}.{connection_token}{qos}"


def rabbitmq_queue_name(client_id: str, qos: str) -> str:
    """Return RabbitMQ's name for a transient queue, which login back ends expect."""
    return f"{_SESSION_PREFIX}{client_id}{qos}"


def shared_queue_name(group: str, binding_key: str) -> str:
    """Return the name of the queue for a shared subscription.

    Raises:
        MqttError: the name would be too long.
    """
    name = f"{_SHARED_PREFIX}{group}-{binding_key}"
    if len(name.encode()) > NAME_BYTES_MAX:
        raise MqttError(
            ReasonCode.TOPIC_FILTER_INVALID,
            "the shared subscription is too long. Its group name and topic filter may have at "
            f"most {NAME_BYTES_MAX - len(_SHARED_PREFIX)} bytes together",
        )
    return name


def retained_queue_name(routing_key: str) -> str:
    """Return the name of the queue that holds the retained message of a topic before format 8.

    Raises:
        MqttError: the name would be too long.
    """
    if len(routing_key.encode()) > RETAINED_TOPIC_BYTES_MAX:
        raise MqttError(
            ReasonCode.TOPIC_NAME_INVALID,
            f"the topic of a retained message may have at most {RETAINED_TOPIC_BYTES_MAX} bytes",
        )
    return f"{_RETAINED_PREFIX}{routing_key}"


def retained_routing_key(queue: str) -> str:
    """Return the routing key of a retained-message queue, or "" for any other queue."""
    return queue.removeprefix(_RETAINED_PREFIX) if queue.startswith(_RETAINED_PREFIX) else ""
