"""Parts of a program that begin and end with its workers, as Celery's bootsteps.

    class Thermometer(StartStopStep):
        def start(self, worker):
            self.thread = watch(worker.hostname)

        def stop(self, worker):
            self.thread.stop()

    app.steps["worker"].add(Thermometer)

A `ConsumerStep` has a worker take messages that are no tasks.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING, Any, ClassVar

import trio

from .exceptions import ImproperlyConfigured

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from leveret.client import Message

    from .routing import Queue


log = logging.getLogger("leveret.tasks.worker")


class Step:
    """Something that a worker has. It is made for each worker, which `parent` is.

    requires: steps that begin before it, and end behind it: classes, or names as `module:Class`;
    those of Celery's own worker mean nothing here.
    """

    requires: ClassVar[Sequence[type[Step] | str]] = ()
    enabled: bool = True

    def __init__(self, parent: Any, **_: Any) -> None:
        """Look at the worker that is being made."""

    def include_if(self, parent: Any) -> bool:
        """Whether this worker has it."""
        return self.enabled

    def create(self, parent: Any) -> Any:
        """Make what it needs."""


class StartStopStep(Step):
    """Something that begins and ends.

    Both run in the worker's loop: what takes long is for a thread.
    """

    def start(self, parent: Any) -> None:
        """Called when the worker has its connection, before it takes tasks."""

    def stop(self, parent: Any) -> None:
        """Called when its tasks have ended."""


@dataclass
class Consumer:
    """What a `ConsumerStep` takes, as kombu's. callbacks: get the value and the `Delivery`.

    accept: serializers that are read; None: as the app has it.
    """

    channel: object
    queues: Sequence[Queue] = ()
    callbacks: Sequence[Callable[[Any, Delivery], object]] = ()
    accept: Iterable[str] | None = None
    prefetch_count: int = 10


class ConsumerStep(StartStopStep):
    """Has a worker take messages of other queues."""

    def get_consumers(self, channel: object) -> Sequence[Consumer]:
        """Return what is taken: `[Consumer(channel, queues=[…], callbacks=[self.handle])]`."""
        raise NotImplementedError("get_consumers")


@dataclass
class Delivery:
    """A message in a callback, which runs in a thread; settle it once."""

    _message: Message = field(repr=False)
    payload: Any
    """Its value."""

    @property
    def body(self) -> bytes:
        """Its octets."""
        return self._message.body

    @property
    def headers(self) -> Mapping[str, Any]:
        """What its sender wrote beside the value."""
        return self._message.headers

    @property
    def delivery_info(self) -> dict[str, Any]:
        """Which way it came."""
        message = self._message
        return {
            "exchange": message.exchange,
            "routing_key": message.routing_key,
            "redelivered": message.redelivered,
        }

    @property
    def acknowledged(self) -> bool:
        """Whether it was settled."""
        return self._message.is_settled

    def ack(self) -> None:
        """Be done with it."""
        trio.from_thread.run(self._message.ack)

    def reject(self, *, requeue: bool = False) -> None:
        """Refuse it, for a dead-letter exchange if its queue has one."""
        trio.from_thread.run(lambda: self._message.reject(requeue=requeue))

    def requeue(self) -> None:
        """Give it back."""
        self.reject(requeue=True)


def in_order(steps: Iterable[type[Step]]) -> list[type[Step]]:
    """Return steps behind those that they require.

    Raises:
        ImproperlyConfigured: they require each other.

    Examples:
        >>> class First(Step): pass
        >>> class Second(Step): requires = (First,)
        >>> [step.__name__ for step in in_order([Second, First])]
        ['First', 'Second']
    """
    known = {f"{step.__module__}:{step.__qualname__}": step for step in steps}
    graph = TopologicalSorter[type[Step]]()
    for step in sorted(known.values(), key=lambda one: one.__qualname__):
        wanted = [known.get(one) if isinstance(one, str) else one for one in step.requires]
        graph.add(step, *(one for one in wanted if one in known.values() and one is not None))
    try:
        return list(graph.static_order())
    except CycleError as error:
        names = ", ".join(one.__name__ for one in error.args[1])
        raise ImproperlyConfigured(
            f"these bootsteps require each other, so none can start first: {names}"
        ) from None


class Blueprint:
    """Steps that begin and end together, for whatever `parent` is.

    on_start: called before the first one begins. on_close, on_stopped: called before and after
    they end.

    Examples:
        >>> class Lamp(StartStopStep):
        ...     def start(self, parent): print("lamp on,", parent)
        >>> Blueprint([Lamp]).apply("hare").start("hare")
        lamp on, hare
    """

    default_steps: ClassVar[Iterable[type[Step]]] = ()

    def __init__(
        self,
        steps: Iterable[type[Step]] = (),
        name: str | None = None,
        on_start: Callable[[], object] = dict,
        on_close: Callable[[], object] = dict,
        on_stopped: Callable[[], object] = dict,
    ) -> None:
        self.name = name or type(self).__name__
        self.types = {*steps, *self.default_steps}
        self.order: list[Step] = []
        """The steps that `parent` has, in the order in which they begin."""
        self._started: list[StartStopStep] = []
        self._calls = on_start, on_close, on_stopped

    def apply(self, parent: object, **options: Any) -> Blueprint:
        """Make the steps that want to be there."""
        for kind in in_order(self.types):
            step = kind(parent, **options)
            if step.include_if(parent):
                step.create(parent)
                self.order.append(step)
        return self

    def start(self, parent: object) -> None:
        """Begin all."""
        self._calls[0]()
        for step in self.order:
            if isinstance(step, StartStopStep):
                self._started.append(step)
                step.start(parent)

    def stop(self, parent: object) -> None:
        """End those that have begun, the last one first."""
        self._calls[1]()
        while self._started:
            step = self._started.pop()
            try:
                step.stop(parent)
            except (Exception, SystemExit):
                log.exception("could not stop the bootstep %s", type(step).__name__)
        self._calls[2]()
