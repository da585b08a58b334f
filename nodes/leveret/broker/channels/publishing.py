"""What a channel's client publishes: runs on their way to exchanges, and the confirms of them."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import tell
from leveret.amqp import errors
from leveret.amqp.delivery import encode_record, encode_records
from leveret.amqp.events import split_route
from leveret.amqp.properties import flags
from leveret.broker.publishing.run import Origin, PublishRun
from leveret.broker.tracing.marks import OUTCOMES

from .published import LOOKED_AT, NO_COPIES, checked
from .sharing import PassOn
from .telling import origin_of

if TYPE_CHECKING:
    from leveret.actors import Ref
    from leveret.broker.clients.counters import ChannelCounts
    from leveret.broker.publishing.numbering import Numbering

    from .confirms import Confirms
    from .consuming import Consuming
    from .seams import Connection
    from .transaction import Transaction

ROUTES_MAX: Final = 1_024
"""Routes (exchange and routing key) whose checks a channel remembers; then it starts anew."""

RUN_BYTES_MAX: Final = 1 << 20
"""A run of publishes goes to its exchange at this size, even if more with its route follow."""

IN_TURN_S: Final = 1.0
"""How long answers wait for those to earlier messages: longer than a queue takes that has a leader,
and the others are not to wait for one that has none."""


COPIES_MAX: Final = 256
"""Routing keys in CC and BCC: each may mean a copy of the message."""
COPY_WORDS_MAX: Final = 4096
"""Words in all of these keys: each topic exchange on the way reads every word in one step."""


class Publishing:
    """See the module."""

    def __init__(
        self,
        connection: Connection,
        channel: int,
        epoch: int,
        *,
        numbering: Numbering | None,
        consuming: Consuming,
        transaction: Transaction,
        counts: ChannelCounts,
    ) -> None:
        """consuming: knows where the replies go to what is published."""
        self._connection = connection
        self._channel = channel
        self._epoch = epoch
        self._counters = connection.services.counters
        self._counts = counts
        self._directory = connection.services.directory
        self._vhost = connection.session.vhost
        self._recorder = self._directory.recorder
        self._sender = Origin(
            self._vhost, connection.session.name, channel, connection.session.user
        )
        self._rights = connection.rights
        self._flow = connection.flow
        self._numbering = numbering
        self._consuming = consuming
        self._transaction = transaction
        self.confirms: Confirms | None = None
        """None: the client did not say confirm.select."""
        self.under_way = 0
        """Messages published and not taken by their queues yet."""
        self._owed = 0
        """Those of them that the client hears of: with confirms all, else the mandatory ones."""
        self._returned: set[PublishRun] = set()
        """Runs under way that nobody takes, and that go back to the client."""
        self._is_timing = False
        self._late = 0
        """The message that the others wait for since the timer was set."""
        self.run: PublishRun | None = None
        """The open one, to which the next message may belong."""
        self._run_key: tuple[bytes, bool] | None = None
        self._actor: Ref[PublishRun] | None = None
        """Where the open run goes."""
        self._last_run: PublishRun | None = None
        self._routes: dict[bytes, tuple[str, str, Ref[PublishRun]]] = {}
        self._routes_version = 0
        """The directory's version of which `_routes` is."""
        self._all_taken = trio.Event()
        self._is_closed = False
        self._has_published = False

    def publish(self, route: bytes, header: bytes, body: bytes, *, mandatory: bool) -> bool:
        """Take a message from the client, unless this node knows no such exchange (False).

        route: the exchange and routing key, from `encode_route`. header: the encoded properties.

        Raises:
            AmqpError: it is refused.
        """
        version = self._directory.version
        if version != self._routes_version:
            self._routes.clear()
            self._routes_version = version
        known = self._routes.get(route)
        if known is None:
            self.send_run()
            exchange, routing_key = split_route(route)
            actor = self._rights.publish_actor(exchange, routing_key)
            if actor is None:
                return False
            if len(self._routes) >= ROUTES_MAX:
                self._routes.clear()
            known = self._routes[route] = (exchange, routing_key, actor)
        has_lives, is_recorded, copies = False, False, NO_COPIES
        if flags(header) & LOOKED_AT:
            is_recorded = any(map(header.__contains__, self._recorder.signs))
            header, has_lives, copies = checked(
                header,
                user=self._connection.session.user,
                impersonates=self._rights.impersonates,
                replies=self._consuming.replies,
            )
            if copies:
                _check_copies(copies)
                self.send_run()
                for key in copies:
                    # Refused by RabbitMQ from 4.0 on: a copy is a publish with another key.
                    self._rights.publish_actor(known[0], key)
        run = self.run
        if run is None or self._run_key != (route, mandatory):
            if run is not None:
                self.send_run()
            if self._transaction.is_selected:
                self._flow.check_held()
            self._actor = known[2]
            run = self.run = PublishRun(
                connection=self._connection.ref,
                channel=self._channel,
                epoch=self._epoch,
                exchange=known[0],
                routing_key=known[1],
                mandatory=mandatory,
                first_confirm=0 if self.confirms is None else self.confirms.issued + 1,
                numbering=None if self.confirms is None else self._numbering,
            )
            if self._directory.firehose.traced:
                run.origin = origin_of(self._connection, self._channel)
            self._run_key = (route, mandatory)
        if self.confirms is not None:
            self.confirms.issued += 1
        record = encode_record(route, header, body)
        run.records.append(record)
        run.size_bytes += len(record)
        self._counters.take(len(body))
        if has_lives:
            run.has_lives = True
        if is_recorded:
            run.is_recorded = True
        run.copies = copies
        if copies or run.size_bytes >= RUN_BYTES_MAX:
            self.send_run()
        return True

    def extend_run(
        self, route: bytes, headers: list[bytes], bodies: list[bytes], *, mandatory: bool
    ) -> bool:
        """Do as `publish` for messages with the route and flags of the last one, all at once.

        Returns False and takes none if any of them needs a closer look.
        """
        run = self.run
        if run is None or self._run_key != (route, mandatory):
            return False
        if any(flags(header) & LOOKED_AT for header in set(headers)):
            return False
        records = encode_records(route, headers, bodies)
        if self.confirms is not None:
            self.confirms.issued += len(records)
        run.records += records
        run.size_bytes += sum(map(len, records))
        for size_bytes, count in Counter(map(len, bodies)).items():
            self._counters.take(size_bytes, count)
        if run.size_bytes >= RUN_BYTES_MAX:
            self.send_run()
        return True

    def send_run(self) -> None:
        """Tell the exchange what was published so far, or hold it for the transaction."""
        run, self.run, self._run_key = self.run, None, None
        if run is None:
            return
        if self._transaction.is_selected:
            self._transaction.runs.append(run)
            self._flow.held(run.cost_bytes)
            return
        actor = self._actor
        assert actor is not None, "a run has an exchange"
        self.send(run, actor)

    def send(self, run: PublishRun, actor: Ref[PublishRun]) -> None:
        """Have the exchange of `actor` take `run`, behind all runs before it."""
        run.sender = self._sender
        if run.is_recorded and run.routing_key == OUTCOMES:
            self._recorder.unroutable(self._vhost, run)
        self._flow.sent(run)
        self.under_way += len(run.records)
        if run.is_owed:
            self._owed += len(run.records)
        self._counters.published += len(run.records)
        self._counts.published += len(run.records)
        if not self._has_published:
            self._has_published = True
            self._counters.publishers += 1
        if self.confirms is not None:
            self._counters.published_to_confirm += len(run.records)
        before, self._last_run = self._last_run, run
        if before is None and self._directory.skip_exchange(self._vhost, run):
            return
        if before is None:
            run.is_told = True
            if not tell(actor, run):
                run.lose()
        else:
            before.goes_before(run, actor)

    def run_home(self, run: PublishRun) -> None:
        """Note that every queue has (or refused) the messages of `run`."""
        self.under_way -= len(run.records)
        if run.is_owed:
            self._owed -= len(run.records)
        returned: tuple[bytes, ...] = ()
        if run in self._returned:
            self._returned.remove(run)
            returned = tuple(run.records)
        if run.is_dropped:
            self._recorder.unroutable(self._vhost, run)
            if run.mandatory:
                self._counters.returned += len(run.records)
                self._counts.returned += len(run.records)
            else:
                self._counters.dropped += len(run.records)
                self._counts.dropped += len(run.records)
        if self._last_run is run:
            self._last_run = None
        if not self.under_way:
            self._last_run = None  # it may have come home in parts
            self._all_taken.set()
        if self.confirms is not None and run.first_confirm:
            count = len(run.records)
            taken = min(run.taken, count)
            if taken:
                self.confirms.done(run.first_confirm, taken, refused=False, returned=returned)
                self._counters.confirmed += taken
                self._counts.confirmed += taken
            if taken < count:
                self.confirms.done(run.first_confirm + taken, count - taken, refused=True)
            return
        for record in returned:
            self._connection.on_return(self._channel, record)
        if run.refused and self._transaction.is_selected:
            self._transaction.is_partial = True

    async def all_routed(self) -> None:
        """Wait until the exchanges have routed all that was published here so far."""
        last = self._last_run
        if last is not None and not last.is_routed:
            routed = trio.Event()
            last.when_routed = routed.set
            await routed.wait()

    async def all_taken(self) -> None:
        """Wait until the queues have all that was published here so far.

        What the client asks a queue next on the same channel must find it there.
        """
        while self.under_way and not self._is_closed:
            if self._all_taken.is_set():
                self._all_taken = trio.Event()
            await self._all_taken.wait()

    @property
    def owes(self) -> bool:
        """Whether the client is to hear of something that it published."""
        return self._owed > 0

    async def all_answered(self) -> None:
        """Wait until the client can hear of all that it published, but not for very long."""
        if self.owes:
            with trio.move_on_after(IN_TURN_S):
                await self.all_taken()

    def close(self) -> None:
        """Wake whoever waits: nothing more comes."""
        self._is_closed = True
        self._counters.publishers -= self._has_published
        self._has_published = False
        self._all_taken.set()

    def returned(self, run: PublishRun) -> None:
        """Note that the mandatory messages of `run` go back, when it is their turn."""
        self._returned.add(run)

    def write_confirms(self) -> None:
        """Tell the publisher what was confirmed since the last time."""
        if self.confirms is None:
            return
        for confirm in self.confirms.take():
            self._connection.on_confirm(self._channel, confirm)
        if self.confirms.waiting and not self._is_timing:
            self._is_timing = True
            self._late = self.confirms.next
            timers, ref = self._connection.services.timers, self._connection.ref
            timers.after(IN_TURN_S, ref, PassOn(self._channel, self))

    def answer(self) -> None:
        """Tell the client what it can hear by now, before the answer to its next method."""
        if self.confirms is not None and self.owes:  # `all_answered` has waited for long enough
            self.confirms.go_ahead()
        self.write_confirms()

    def pass_on(self) -> None:
        """Confirm what waits for an earlier message, if that has taken too long."""
        self._is_timing = False
        if self.confirms is not None and not self._is_closed:
            if self.confirms.next == self._late:
                self.confirms.go_ahead()
            self.write_confirms()

    def commit(self) -> None:
        """Publish what the transaction holds; `all_taken` tells when it is stored.

        Raises:
            AmqpError: nothing is published. 406, the channel is not transactional; 404, one of
                the exchanges is deleted since; 403, the user may not write to it any more.
        """
        transaction = self._transaction
        transaction.check()
        actors: list[Ref[PublishRun]] = []
        for run in transaction.runs:
            actor = self._rights.publish_actor(run.exchange, run.routing_key)
            if actor is None:
                raise no_exchange(self._connection.session.vhost, run.exchange)
            actors.append(actor)
        self._flow.unheld(transaction.cost_bytes)
        runs, transaction.runs = transaction.runs, []
        transaction.is_partial = False
        for run, actor in zip(runs, actors, strict=True):
            self.send(run, actor)


def no_exchange(vhost: str, name: str) -> errors.AmqpError:
    """Return what a client hears that names an exchange which is not there."""
    return errors.not_found(f"no exchange '{name}' in vhost '{vhost}'")


def _check_copies(keys: tuple[str, ...]) -> None:
    """Refuse the routing keys of CC and BCC if routing them would hold up the node."""
    if len(keys) > COPIES_MAX:
        raise errors.precondition_failed(
            f"CC and BCC may have {COPIES_MAX} routing keys, not {len(keys)}"
        )
    words = sum(key.count(".") + 1 for key in keys)
    if words > COPY_WORDS_MAX:
        raise errors.precondition_failed(
            f"the routing keys in CC and BCC may have {COPY_WORDS_MAX} words in all, not {words}"
        )
