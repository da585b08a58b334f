"""Where a processor stands in its node, and what is declared for it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import xxhash

from leveret.amqp.fields import encode_table
from leveret.catalog.commands import DeclareQueue

from .definition import failed_queue, plan_queue, what_is_made

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from leveret.actors import Ref, Supervisor, Timers
    from leveret.amqp.fields import Value
    from leveret.broker.access import InThread
    from leveret.broker.directory import Directory
    from leveret.broker.publishing.run import PublishRun
    from leveret.catalog.model import Parameter
    from leveret.storage import Gate

    from .allowed_hosts import Listed
    from .definition import Definition


class Surroundings(NamedTuple):
    """What processors need of their node."""

    directory: Directory
    supervisor: Supervisor
    timers: Timers
    in_thread: InThread
    is_blocked: Callable[[], bool]
    """Whether publishers are held back."""
    leads_catalog: Callable[[], bool]
    """Whether this node is the one that declares what processors need."""
    web_hosts: Sequence[Listed]
    """Those that may be called."""
    gate: Gate
    """Where calls wait until the disk has the message for which they are made."""


class Tally:
    """What a processor has done on this node, for operators."""

    def __init__(self) -> None:
        self.processed = 0
        self.published = 0
        self.failed = 0
        self.last_error = ""
        self.waits_for: str | None = None
        """What keeps it from going on; None: nothing."""


class Place:
    """Where a processor stands: its queue, and its node."""

    def __init__(
        self, parameter: Parameter, definition: Definition, uid: int, surroundings: Surroundings
    ) -> None:
        self.vhost = parameter.vhost
        self.name = parameter.name
        self.uid = uid
        self.directory = surroundings.directory
        self.timers = surroundings.timers
        self.is_blocked = surroundings.is_blocked
        self.failed_queue = failed_queue(parameter.name, definition)
        self.plan_queue = plan_queue(parameter.name)
        made = what_is_made(parameter.value)
        self.mark = xxhash.xxh3_64_hexdigest(parameter.name.encode() + b"\0" + made)
        """In the numbers of what it publishes: another definition makes something else of them."""
        self.told = {"processor": self.name, "vhost": self.vhost}
        """For the log."""

    def exchange(self, name: str) -> Ref[PublishRun] | None:
        """Return the actor of an exchange; None if there is none, or one for the broker alone."""
        known = self.directory.catalog.model.exchange(self.vhost, name)
        if known is None or known.internal:
            return None
        return self.directory.exchange(self.vhost, name)

    def spreads(self, exchange: str) -> bool:
        """Say whether an exchange may have another queue for each of several messages."""
        return self.directory.routes_one_by_one(self.vhost, exchange)

    def declare_if_failed_queue(self, queue: str) -> None:
        """Declare a queue that is missing if it is where failed messages go."""
        if queue == self.failed_queue:
            command = declaration(self.directory, self.vhost, queue, {})
            self.directory.catalog.submit(command, lambda _: None)


def declaration(
    directory: Directory, vhost: str, name: str, arguments: Mapping[str, Value]
) -> DeclareQueue:
    """Return what declares a queue that lasts."""
    return DeclareQueue(
        vhost,
        name,
        True,
        False,
        False,
        encode_table(arguments),
        directory.node,
        directory.boot,
        0,
    )
