"""Topics and topic filters: what they may be, what they match, and what they are in AMQP. Pure.

As in RabbitMQ, `/` is `.` there and `+` is `*`, so a dot in a topic is the same as a slash.

Spec: MQTT 5.0, 4.7 and 4.8.2.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from .reasons import MqttError, Reason

TOPIC_OCTETS_MAX: Final = 255
"""What AMQP's routing keys may have."""

SHARED: Final = "$share/"

_TO_KEY: Final = str.maketrans("/+", ".*")
_TO_FILTER: Final = str.maketrans(".*", "/+")


@lru_cache(maxsize=4096)
def key_of_topic(topic: str) -> str:
    """Return the routing key of what is published to `topic`.

    Raises:
        MqttError: nothing can be published to that.
    """
    if not topic:
        raise MqttError(Reason.TOPIC_NAME_INVALID, "the topic is empty")
    if "+" in topic or "#" in topic:
        raise MqttError(
            Reason.TOPIC_NAME_INVALID,
            f"cannot publish to the topic '{topic}', because it contains wildcards",
        )
    if len(topic.encode()) > TOPIC_OCTETS_MAX:
        raise MqttError(
            Reason.TOPIC_NAME_INVALID, f"the topic is longer than {TOPIC_OCTETS_MAX} bytes"
        )
    return topic.translate(_TO_KEY)


def topic_of_key(routing_key: str) -> str:
    """Return the topic of what was published with `routing_key`; see `is_topic`."""
    return routing_key.replace(".", "/")


def filter_of_key(binding_key: str) -> str:
    """Return the topic filter that a queue was bound for with `binding_key`."""
    return binding_key.translate(_TO_FILTER)


def is_topic(topic: str) -> bool:
    """Say whether clients can be sent a topic: AMQP's routing keys may be anything."""
    return bool(topic) and not set("+#\0") & set(topic)


class Filter(NamedTuple):
    """A topic filter that was looked at."""

    group: str
    """Whose members share the messages; empty: it is the subscriber's own."""
    pattern: str
    """The filter without the group."""

    @property
    def binding_key(self) -> str:
        """What a queue is bound with to get what matches."""
        return self.pattern.translate(_TO_KEY)


def parse_filter(topic_filter: str) -> Filter:
    """Return what a subscriber asks for.

    Raises:
        MqttError: it is no topic filter.
    """
    group, pattern = "", topic_filter
    if topic_filter.startswith(SHARED):
        group, _, pattern = topic_filter.removeprefix(SHARED).partition("/")
        if not group or "+" in group or "#" in group:
            raise _invalid(
                topic_filter,
                "the group name of the shared subscription is missing or contains wildcards",
            )
    if not pattern:
        raise _invalid(topic_filter, "the filter is empty")
    levels = pattern.split("/")
    if "#" in pattern and (levels[-1] != "#" or pattern.count("#") > 1):
        raise _invalid(
            topic_filter,
            "the wildcard '#' is allowed only as the last level of a filter, as in 'a/#'",
        )
    if any("+" in level and level != "+" for level in levels):
        raise _invalid(
            topic_filter, "the wildcard '+' must stand alone in its level, as in 'a/+/b'"
        )
    if len(pattern.encode()) > TOPIC_OCTETS_MAX:
        raise _invalid(topic_filter[:64], f"the filter is longer than {TOPIC_OCTETS_MAX} bytes")
    return Filter(group, pattern)


class TopicTree:
    """A set of routing keys in which those that a topic filter takes are found quickly."""

    def __init__(self) -> None:
        self.below: dict[str, TopicTree] = {}
        self.is_member = False
        """Whether a routing key ends here."""

    def add(self, routing_key: str) -> None:
        """Have a routing key in the set."""
        tree = self
        for level in routing_key.split("."):
            tree = tree.below.setdefault(level, TopicTree())
        tree.is_member = True

    def discard(self, routing_key: str) -> None:
        """Have a routing key in the set no more."""
        path, tree = [], self
        for level in routing_key.split("."):
            if level not in tree.below:
                return
            path.append((tree, level))
            tree = tree.below[level]
        tree.is_member = False
        while path and not tree.is_member and not tree.below:
            tree, level = path.pop()
            del tree.below[level]

    def taken_by(self, pattern: str) -> Iterator[str]:
        """Yield the keys of the topics that a filter takes; the set may change meanwhile."""
        wanted = _levels(pattern)
        ahead = [(self, 0, "")]
        while ahead:
            tree, depth, key = ahead.pop()
            level = wanted[depth] if depth < len(wanted) else ""
            if tree.is_member and (depth == len(wanted) or level == "#"):
                yield key[1:]
            if level == "#":
                names, next_depth = list(tree.below), depth
            elif level == "+":
                names, next_depth = list(tree.below), depth + 1
            elif depth < len(wanted) and level in tree.below:
                names, next_depth = [level], depth + 1
            else:
                continue
            for name in reversed(names):
                if not key and is_hidden(pattern, name):
                    continue
                ahead.append((tree.below[name], next_depth, f"{key}.{name}"))


def is_plain(pattern: str) -> bool:
    """Say whether a filter is a topic, since it has no wildcard."""
    return "+" not in pattern and "#" not in pattern


def is_hidden(pattern: str, topic: str) -> bool:
    """Say whether a filter does not take a topic for its `$`, as the standard has it."""
    return topic.startswith("$") and pattern[:1] in {"+", "#"}


@lru_cache(maxsize=4096)
def _levels(pattern: str) -> tuple[str, ...]:
    return tuple(pattern.replace(".", "/").split("/"))


def matches(pattern: str, topic: str) -> bool:
    """Say whether a filter without a group takes a topic."""
    if is_hidden(pattern, topic):
        return False
    wanted, levels = _levels(pattern), topic.split("/")
    if wanted[-1] == "#":
        wanted = wanted[:-1]
        if len(levels) < len(wanted):
            return False
    elif len(levels) != len(wanted):
        return False
    # A generator takes half as much time again, and there may be thousands of topics.
    for one, level in zip(wanted, levels, strict=False):  # noqa: SIM110
        if one not in ("+", level):
            return False
    return True


def _invalid(topic_filter: str, why: str) -> MqttError:
    return MqttError(
        Reason.TOPIC_FILTER_INVALID, f"'{topic_filter}' is not a valid topic filter: {why}"
    )
