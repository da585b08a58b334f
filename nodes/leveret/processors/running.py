"""Which processors this node runs: those whose source it leads."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import trio

from leveret.actors import Actor, ActorStopped, tell
from leveret.broker.announcements.news import EVENT_EXCHANGE, EVENT_VHOST, EXCHANGE_OF_EVENTS
from leveret.catalog.commands import Bind, DeleteQueue, Refusal, Unbind
from leveret.catalog.model import EMPTY_TABLE, Binding, Parameter

from . import COMPONENT
from .aggregate import AggregateActor
from .definition import (
    Aggregate,
    DefinitionError,
    Split,
    Transform,
    WebCall,
    WebHook,
    key_from,
    own_queue,
    plan_queue,
    source_queue,
    stored_definition,
    unbindable,
    unfit,
)
from .place import Place, Tally, declaration
from .processor import Stop
from .single import CallingActor, MakingActor
from .transforms import Splitting, Transforming

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection, Mapping

    from leveret.actors import Ref
    from leveret.amqp.fields import Value
    from leveret.broker.directory import Directory
    from leveret.catalog.commands import Command
    from leveret.catalog.model import Entity, Queue

    from .definition import AnyDefinition
    from .place import Surroundings
    from .processor import ProcessorActor
    from .single import Step

log = logging.getLogger(__name__)

REFUSED_S: Final = 10.0
"""Rest before the catalog is asked again for a queue that it has refused."""
CLOSE_S: Final = 1.0
"""What connections to web services have for a farewell."""
MARK: Final = "x-processor"
"""The argument of a queue that a processor has for an exchange, with its name."""


class OwnQueue(NamedTuple):
    """A queue that a processor has for itself."""

    arguments: Mapping[str, Value]
    exchange: str | None = None
    """What it is bound to, with `key`."""
    key: str = ""


class Running:
    """A processor that runs here."""

    def __init__(self, parameter: Parameter, uid: int) -> None:
        self.parameter = parameter
        self.uid = uid
        self.tally = Tally()
        self.ref: Ref[object] | None = None
        self.is_to_end = trio.Event()

    def stop(self) -> None:
        """Have it end, in its own time."""
        if not self.is_to_end.is_set():
            self.is_to_end.set()
            if self.ref is not None:
                tell(self.ref, Stop())


class Runner:
    """Starts and stops them."""

    def __init__(
        self, surroundings: Surroundings, nursery: trio.Nursery, changed: Callable[[], None]
    ) -> None:
        """changed: says that it is to `look` again soon."""
        self.running: dict[tuple[str, str], Running] = {}
        """Those that run here, by virtual host and name."""
        self.is_tidy = False
        """Nothing has changed since it was looked for queues that no processor needs any more."""
        self._changed = changed
        self._surroundings = surroundings
        self._nursery = nursery
        self._directory = surroundings.directory
        self._model = surroundings.directory.catalog.model
        self._under_way: Counter[tuple[str, str]] = Counter()
        """Changes of the catalog that are not answered, by the queue that they are for."""
        self._rests: dict[tuple[str, str], float] = {}
        """Until when nothing is asked for these queues: the catalog has refused it."""
        # Threads of Python take turns with the loop: one is enough for what takes long.
        self._in_thread = partial(surroundings.in_thread, limiter=trio.CapacityLimiter(1))

    def look(self) -> bool:
        """Have those run that are to run here, and no others; say whether there are any at all."""
        has_any = False
        wanted: dict[tuple[str, str], tuple[Parameter, AnyDefinition, Queue]] = {}
        own: dict[tuple[str, str], OwnQueue] = {}
        unknown: set[tuple[str, str]] = set()
        for parameter in self._model.parameters():
            if parameter.component != COMPONENT:
                continue
            has_any = True
            try:
                definition = stored_definition(parameter.value)
            except DefinitionError:
                # A later program knows it, and what it has its queues for.
                unknown |= {
                    (parameter.vhost, name(parameter.name)) for name in (own_queue, plan_queue)
                }
                continue
            is_bindable = True
            if definition.src_exchange is not None:
                exchange = self._model.exchange(parameter.vhost, definition.src_exchange)
                is_bindable = exchange is None or unbindable(exchange, definition) is None
                own[parameter.vhost, own_queue(parameter.name)] = OwnQueue(
                    {MARK: parameter.name},
                    definition.src_exchange if is_bindable else None,
                    key_from(definition),
                )
            if isinstance(definition, Aggregate):
                own[parameter.vhost, plan_queue(parameter.name)] = OwnQueue(
                    {MARK: parameter.name, "x-max-length": 1, "x-overflow": "drop-head"}
                )
            queue = self._model.queue(parameter.vhost, source_queue(parameter.name, definition))
            is_fit = queue is not None and is_bindable and not unfit(queue)
            if queue is not None and is_fit and self._directory.logs.leads(queue):
                wanted[parameter.vhost, parameter.name] = (parameter, definition, queue)
        if self._surroundings.leads_catalog():
            for (vhost, name), queue_of_it in own.items():
                self._provide(vhost, name, queue_of_it)
            if not self.is_tidy:
                self.is_tidy = True
                self._tidy(own.keys() | unknown)
        else:
            self.is_tidy = False
        for key, running in self.running.items():
            found = wanted.get(key)
            if found is None or (found[0], found[2].uid) != (running.parameter, running.uid):
                running.stop()
        for key, (parameter, definition, queue) in wanted.items():
            if key not in self.running:
                running = self.running[key] = Running(parameter, queue.uid)
                self._nursery.start_soon(self._keep, key, running, definition)
        return has_any or bool(self.running)

    async def _keep(
        self, key: tuple[str, str], running: Running, definition: AnyDefinition
    ) -> None:
        """Run one processor until it is to end here; a mistake in one is no other's matter."""
        try:
            await self._run(running, definition)
        except Exception as error:
            log.exception(
                "an error in Leveret prevents a processor from starting; please report the "
                "stack trace",
                extra={"processor": key[1], "vhost": key[0]},
            )
            running.tally.waits_for = (
                f"an error in Leveret prevents the processor from starting: {error!r}"
            )
            await running.is_to_end.wait()
        if running.is_to_end.is_set():  # else it is the node that ends
            del self.running[key]
            self._changed()

    async def _run(self, running: Running, definition: AnyDefinition) -> None:
        place = Place(running.parameter, definition, running.uid, self._surroundings)
        async with (
            self._maker(definition, place, running.tally) as make,
            trio.open_nursery() as nursery,
        ):
            name = f"processor {place.name!r} in {place.vhost!r}"
            with suppress(ActorStopped):
                running.ref = self._surroundings.supervisor.spawn(
                    partial(make, nursery), name, heir=partial(_Halted, running, self._directory)
                )
                log.info("a message processor now runs on this node", extra=place.told)
                if running.is_to_end.is_set():
                    tell(running.ref, Stop())
                await running.ref.stopped()
            nursery.cancel_scope.cancel()
        log.info("a message processor has stopped on this node", extra=place.told)

    @asynccontextmanager
    async def _maker(
        self, definition: AnyDefinition, place: Place, tally: Tally
    ) -> AsyncGenerator[Callable[[trio.Nursery], ProcessorActor], None]:
        """Give what makes the processor's actor, now and after a crash."""
        prefetch = definition.src_prefetch_count

        def making(step: Step) -> Callable[[trio.Nursery], ProcessorActor]:
            return lambda nursery: MakingActor(
                place, tally, step, nursery, prefetch=prefetch, in_thread=self._in_thread
            )

        match definition:
            case Aggregate():
                yield lambda nursery: AggregateActor(place, tally, definition, nursery)
            case Transform():
                yield making(Transforming(definition))
            case Split():
                yield making(Splitting(definition))
            case WebCall() | WebHook():
                from .web import Calling  # noqa: PLC0415 - see the package

                cluster = self._model.cluster
                calling = Calling(
                    definition,
                    self._surroundings.web_hosts,
                    cluster="" if cluster is None else cluster.id,
                    now_ms=self._directory.now_ms,
                    in_thread=self._in_thread,
                    told=partial(setattr, tally, "waits_for"),
                    gate=self._surroundings.gate,
                )
                try:
                    yield lambda nursery: CallingActor(
                        place, tally, calling.work, nursery, prefetch=prefetch
                    )
                finally:
                    with trio.CancelScope(deadline=trio.current_time() + CLOSE_S, shield=True):
                        await calling.close()

    # What processors need of the catalog

    def _provide(self, vhost: str, name: str, wanted: OwnQueue) -> None:
        """Have a queue that a processor needs, and its one binding if it has any."""
        exchange, key = wanted.exchange, (vhost, name)
        if self._under_way[key] or trio.current_time() < self._rests.get(key, 0.0):
            return
        if exchange is not None and self._model.exchange(vhost, exchange) is None:
            if (vhost, exchange) == (EVENT_VHOST, EVENT_EXCHANGE):
                self._submit(key, EXCHANGE_OF_EVENTS)
            return
        if self._model.queue(vhost, name) is None:
            self._submit(key, declaration(self._directory, vhost, name, wanted.arguments))
            return
        if exchange is None:
            return
        binding = Binding(vhost, exchange, "queue", name, wanted.key, EMPTY_TABLE)
        there = [one for one in self._model.bindings_to(vhost, "queue", name) if one.source]
        if binding not in there:
            self._submit(key, Bind(*msgspec.structs.astuple(binding)))
        for other in there:
            if other != binding:
                self._submit(key, Unbind(*msgspec.structs.astuple(other)))

    def _tidy(self, own: Collection[tuple[str, str]]) -> None:
        """Delete the queues that processors had for exchanges, and do not need any more."""
        for vhost in self._model.vhosts():
            for queue in self._model.queues(vhost.name):
                key = (vhost.name, queue.name)
                if MARK.encode() in queue.arguments and key not in own:
                    self._submit(key, DeleteQueue(*key, queue.uid))

    def _submit(self, key: tuple[str, str], command: Command[Entity]) -> None:
        """Change the catalog; nothing else is asked for that queue until it is done."""

        def done(answer: object) -> None:
            self._under_way[key] -= 1
            if isinstance(answer, Refusal):
                if key not in self._rests:
                    log.warning(
                        "could not create or delete a processor's queue",
                        extra={"vhost": key[0], "queue": key[1], "reason": answer.kind},
                    )
                self._rests[key] = trio.current_time() + REFUSED_S
                return
            self._rests.pop(key, None)
            self._changed()

        self._under_way[key] += 1
        self._directory.catalog.submit(command, done)


class _Halted(Actor[object]):
    """Stands for a processor that crashed again and again, until its definition changes."""

    def __init__(self, running: Running, directory: Directory, error: Exception) -> None:
        self._directory = directory
        running.tally.waits_for = f"the processor keeps crashing: {error!r}"

    async def start(self) -> None:
        """Leave the queue to others, who may take out what it crashed of."""
        self._directory.forget_connection(self.ref)

    def receive(self, message: object) -> None:
        """Do nothing but end."""
        if isinstance(message, Stop):
            self.ref.close()
