"""What one client has subscribed to, and what that makes of a message for it. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from leveret.amqp.fields import Value

from .fields import binary
from .topics import Filter, filter_of_key, is_hidden, is_plain, is_topic, matches, topic_of_key

TARGETS_MAX: Final = 4_096
"""Routes of which a connection remembers who wants them; then it begins anew."""

_QOS: Final = "x-mqtt-qos"
_OPTIONS: Final = "x-mqtt-options"
_IDENTIFIER: Final = "x-mqtt-identifier"


class Subscription(NamedTuple):
    """A topic filter with what is wanted for it."""

    filter: Filter
    qos: int
    no_local: bool = False
    retain_as_published: bool = False
    identifier: int = 0
    """0: none."""

    @property
    def arguments(self) -> dict[str, Value]:
        """What its binding has, so that any node can go on with the session."""
        arguments: dict[str, Value] = {_QOS: self.qos}
        options = self.no_local | self.retain_as_published << 1
        if options:
            arguments[_OPTIONS] = options
        if self.identifier:
            arguments[_IDENTIFIER] = self.identifier
        return arguments


def subscription_of(routing_key: str, arguments: Mapping[str, object]) -> Subscription | None:
    """Return the subscription that a binding stands for; None: it is somebody else's."""
    match arguments.get(_QOS), arguments.get(_OPTIONS, 0), arguments.get(_IDENTIFIER, 0):
        case int(qos), int(options), int(identifier):
            pattern = Filter("", filter_of_key(routing_key))
            return Subscription(pattern, qos, options & 1 != 0, options & 2 != 0, identifier)
        case _:
            return None


class Target(NamedTuple):
    """How messages of one route are delivered."""

    topic: bytes
    """With its length; empty: the client is not sent it."""
    qos: int
    """The most."""
    no_local: bool
    retain_as_published: bool
    identifiers: list[int]


class Subscriptions(dict[str, Subscription]):
    """By topic filter, as the client wrote it; only `[]` and `del` may change them."""

    def __init__(self) -> None:
        super().__init__()
        self._plain: dict[str, list[Subscription]] = {}
        """Those without a wildcard, by their topic: there may be thousands."""
        self._others: dict[str, Subscription] = {}
        """Those with one."""
        self.no_local_count = 0

    def __setitem__(self, topic_filter: str, one: Subscription) -> None:
        if topic_filter in self:
            del self[topic_filter]
        super().__setitem__(topic_filter, one)
        self.no_local_count += one.no_local
        if not one.filter.group:
            if is_plain(one.filter.pattern):
                self._plain.setdefault(topic_of_key(one.filter.pattern), []).append(one)
            else:
                self._others[topic_filter] = one

    def __delitem__(self, topic_filter: str) -> None:
        one = self[topic_filter]
        super().__delitem__(topic_filter)
        self.no_local_count -= one.no_local
        if topic_filter in self._others:
            del self._others[topic_filter]
        elif not one.filter.group:
            topic = topic_of_key(one.filter.pattern)
            self._plain[topic].remove(one)
            if not self._plain[topic]:
                del self._plain[topic]

    def target(self, routing_key: str, *, shared: str | None = None) -> Target:
        """Return how messages with a routing key are delivered.

        shared: the topic filter of the shared subscription that they come by.

        What fits none was bound to the queue by others, who want it delivered: at QoS 1. But for
        topics with a `$`, which AMQP's bindings let through.
        """
        topic = topic_of_key(routing_key)
        if shared is not None:
            own = found = [self[shared]] if shared in self else []
        else:
            own = [*self._plain.get(topic, ()), *self._others.values()]
            found = [one for one in own if matches(one.filter.pattern, topic)]
        is_wanted = is_topic(topic)
        if topic.startswith("$"):
            found = [one for one in found if not is_hidden(one.filter.pattern, topic)]
            is_wanted &= bool(found) or not any(is_hidden(one.filter.pattern, topic) for one in own)
        return Target(
            binary(topic.encode(errors="replace")) if is_wanted else b"",
            max((one.qos for one in found), default=1),
            bool(found) and all(one.no_local for one in found),
            any(one.retain_as_published for one in found),
            [one.identifier for one in found if one.identifier],
        )
