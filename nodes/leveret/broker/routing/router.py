"""From an exchange and a routing key to queues, over exchange-to-exchange bindings. Pure.

A `Router` stands for one exchange, compiles its bindings when it first routes, and follows the
catalog's events afterwards. It remembers answers, because compiled routing of a key costs
microseconds per word and binding while a dict costs one lookup.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Final, Literal

from leveret.broker.routing import exchange_types
from leveret.broker.routing.headers import HeadersMatcher
from leveret.broker.routing.matcher import READS_EACH_MESSAGE, DirectMatcher, FanoutMatcher, Matcher
from leveret.broker.routing.spreading import (
    ConsistentHashMatcher,
    ModulusHashMatcher,
    RandomMatcher,
)
from leveret.broker.routing.topic import TopicMatcher
from leveret.catalog.commands import Changed, Created, Deleted, Event, Restored
from leveret.catalog.model import Binding, Exchange, Model, Policy, Queue

Headers = Mapping[str, object]

MEMO_WEIGHT_MAX: Final = 16384
"""The most that one exchange remembers, in keys plus queues of their answers: about 2 MiB with
short keys. At the limit it forgets everything and begins anew."""

HOPS_MAX: Final = 1_000
"""How many exchange-to-exchange hops a router follows between two pauses: about 5 ms of work."""

_NO_HEADERS: Headers = {}

# What an answer depends on: on nothing (fanout), on the key, or on things that the events of
# bindings do not tell (headers, alternate exchanges), which must not be remembered.
_Dependence = Literal["nothing", "key", "more"]

Walk = Iterator[tuple[Queue, ...] | None]
"""The routing of one message. It yields None at each pause, and finally the queues."""


class RoutingPaused(Exception):
    """A router has followed `HOPS_MAX` hops. Serve other clients, and then continue `walk`."""

    def __init__(self, walk: Walk) -> None:
        self.walk = walk


class Router:
    """Routes what is published to one exchange; valid until the exchange is deleted."""

    def __init__(self, table: Routers, exchange: Exchange) -> None:
        self.exchange = exchange
        self._matcher = table.compile(exchange)
        self._unbound: list[Binding] = []
        """What the matcher still has and the catalog has not."""
        self._table = table
        self._named = table.queue_named(exchange.vhost) if exchange.name == "" else None
        """Of the default exchange: what finds the one queue that a key names."""
        self._one_by_one: bool | None = None
        self._constant: tuple[Queue, ...] | None = None
        self._memo: dict[str, tuple[Queue, ...]] = {}
        self._memo_weight = 0
        self.hops = 0
        """Hops since the last pause, over all messages."""
        self.is_downstream = False
        """Whether another router's cached answers may depend on this exchange's bindings."""

    @property
    def matcher(self) -> Matcher:
        """The bindings that start from the exchange."""
        if self._unbound:
            unbound, self._unbound = self._unbound, []
            if len(unbound) > len(self._table.bindings_of(self.exchange)):
                self._matcher = self._table.compile(self.exchange)
            else:
                for binding in unbound:
                    self._matcher.remove(binding)
        return self._matcher

    def unbind(self, binding: Binding) -> None:
        """Follow no more a binding that is gone, from the next message on.

        With a queue or exchange, ten thousands of them may go at once.
        """
        self._unbound.append(binding)

    def route(
        self,
        routing_key: str,
        headers: Callable[[], Headers],
        properties: Callable[[], Headers] = dict,
        *,
        copies: tuple[str, ...] = (),
        may_pause: bool = False,
    ) -> tuple[Queue, ...]:
        """Return the queues that a message goes to, each once; empty if it is unroutable.

        copies: the routing keys that it has besides.
        headers: gives the message's decoded headers; called once or not at all.
        properties: gives those of its properties that exchanges may route by, likewise.

        Raises:
            RoutingPaused: only if `may_pause` is true.
        """
        if self._named is not None and not copies:
            queue = self._named(routing_key)
            return () if queue is None else (queue,)
        if self._constant is not None:
            return self._constant
        queues = None if copies else self._memo.get(routing_key)
        if queues is None:
            walk = self._table.walk(self, (routing_key, *copies), headers, properties)
            for queues in walk:
                if queues is None and may_pause:
                    raise RoutingPaused(walk)
            assert queues is not None
        return queues

    def only_queue(self, routing_key: str) -> Queue | None:
        """Return the queue that alone gets all messages with this key, if that is known by now."""
        if self._named is not None:
            return self._named(routing_key)
        queues = self._memo.get(routing_key) if self._constant is None else self._constant
        return queues[0] if queues is not None and len(queues) == 1 else None

    @property
    def routes_one_by_one(self) -> bool:
        """Whether two messages with the same key may go to different queues."""
        if self._one_by_one is None:
            self._one_by_one = self._table.reaches_one_by_one(self)
        return self._one_by_one

    def recompile(self) -> None:
        """Take the bindings from the model anew."""
        self._matcher, self._unbound = self._table.compile(self.exchange), []
        self.forget()

    def forget(self) -> None:
        """Forget the remembered answers: a binding on the way of some message has changed."""
        self._one_by_one = None
        self._constant = None
        self._memo.clear()
        self._memo_weight = 0

    def remember(self, routing_key: str | None, queues: tuple[Queue, ...]) -> None:
        """Cache the queues for a routing key, or for all keys if it is None."""
        if routing_key is None:
            self._constant = queues
            return
        weight = 1 + len(queues)
        if self._memo_weight + weight > MEMO_WEIGHT_MAX:
            self.forget()
        self._memo[routing_key] = queues
        self._memo_weight += weight


class Routers:
    """The routers of all exchanges of the node.

    model: the applied catalog; its events go to `apply`, in order.
    decode: gives the view of the encoded arguments of a binding.
    alternate: gives the name of an exchange's alternate exchange, or None; it changes only with a
        policy.
    """

    def __init__(
        self,
        model: Model,
        *,
        decode: Callable[[bytes], Mapping[str, object]],
        alternate: Callable[[Exchange], str | None],
    ) -> None:
        self._model = model
        self._decode = decode
        self._alternate = alternate
        self.is_led_here: Callable[[Queue], bool] = lambda _: True
        """Says whether this node serves a queue's consumers; who only looks at routes has all."""
        self._routers: dict[tuple[str, str], Router] = {}
        self._upstream: set[Router] = set()
        """The routers whose cached answers may depend on other exchanges."""
        self._changes = 0

    def router(self, vhost: str, name: str) -> Router | None:
        """Return the router of an exchange, or None if there is no such exchange."""
        router = self._routers.get((vhost, name))
        if router is None:
            exchange = self._model.exchange(vhost, name)
            if exchange is None:
                return None
            router = self._routers[vhost, name] = Router(self, exchange)
        return router

    def apply(self, event: Event) -> None:
        """Follow one change of the catalog."""
        self._changes += 1
        match event:
            case Created(Binding() as binding):
                self._follow_binding(binding, is_there=True)
            case Deleted(Binding() as binding):
                self._follow_binding(binding, is_there=False)
            case Deleted(Exchange() as exchange):
                # Of the exchanges bound to it, their deleted bindings tell.
                if deleted := self._routers.pop((exchange.vhost, exchange.name), None):
                    self._upstream.discard(deleted)
            case Created(Policy()) | Changed(Policy()) | Deleted(Policy()):
                for router in self._routers.values():
                    router.forget()
            case Restored():
                for key, router in list(self._routers.items()):
                    if self._model.exchange(*key) == router.exchange:
                        router.recompile()
                    else:
                        del self._routers[key]

    def compile(self, exchange: Exchange) -> Matcher:
        """Return a matcher with the bindings that start from `exchange`."""
        matcher: Matcher
        match exchange_types.routes_like(exchange.type, self._decode(exchange.arguments)):
            case "direct":
                matcher = DirectMatcher()
            case "fanout":
                matcher = FanoutMatcher()
            case "topic":
                matcher = TopicMatcher()
            case "headers":
                matcher = HeadersMatcher(self._decode)
            case exchange_types.CONSISTENT_HASH:
                matcher = ConsistentHashMatcher(self._decode(exchange.arguments))
            case exchange_types.MODULUS_HASH:
                matcher = ModulusHashMatcher()
            case exchange_types.RANDOM:
                matcher = RandomMatcher()
            case exchange_types.LOCAL_RANDOM:
                matcher = RandomMatcher(self._leads_here)
            case other:
                raise AssertionError(f"the exchange has an unknown type: {other!r}")
        for binding in self.bindings_of(exchange):
            matcher.add(binding)
        return matcher

    def _leads_here(self, binding: Binding) -> bool:
        queue = self._model.queue(binding.vhost, binding.destination)
        return queue is not None and self.is_led_here(queue)

    def queue_named(self, vhost: str) -> Callable[[str], Queue | None]:
        """Return what finds the queues of a virtual host by their names."""
        return partial(self._model.queue, vhost)

    def bindings_of(self, exchange: Exchange) -> Collection[Binding]:
        """Return the bindings that start from `exchange`."""
        return self._model.bindings_from(exchange.vhost, exchange.name)

    def walk(
        self,
        start: Router,
        routing_keys: tuple[str, ...],
        headers: Callable[[], Headers],
        properties: Callable[[], Headers],
    ) -> Walk:
        """Follow the bindings from `start`, visit each exchange once, and cache the answer.

        An exchange from which no binding leads on, for any of the keys, hands over to its alternate
        exchange.
        """
        vhost, changes = start.exchange.vhost, self._changes
        found: dict[int, Queue] = {}  # by uid
        views: dict[str, Headers] = {}
        dependence: _Dependence = "nothing"
        seen = {start.exchange.name}
        pending = [start]
        while pending:
            router = pending.pop()
            matcher = router.matcher
            if router.exchange.name == "":
                # Each queue is bound to the default exchange without a binding to tell of it.
                dependence = "more"
                named = (self._model.queue(vhost, key) for key in routing_keys)
                found |= {queue.uid: queue for queue in named if queue is not None}
                continue
            view = _NO_HEADERS
            if matcher.reads in READS_EACH_MESSAGE:
                dependence = "more"
                if matcher.reads != "chance":
                    give = headers if matcher.reads == "headers" else properties
                    view = views[matcher.reads] = views.get(matcher.reads) or give()
            elif matcher.reads != "nothing" and dependence == "nothing":
                dependence = "key"
            keys = routing_keys if matcher.reads == "keys" else routing_keys[:1]
            onward: list[str] = []
            is_dead_end = True
            for binding in chain.from_iterable(matcher.match(key, view) for key in keys):
                is_dead_end = False
                if binding.kind == "exchange":
                    onward.append(binding.destination)
                    continue
                queue = self._model.queue(vhost, binding.destination)
                if queue is None:  # deleted; the news that its bindings went is on the way
                    dependence = "more"
                else:
                    found[queue.uid] = queue
            if is_dead_end:
                dependence = "more"
                alternate = self._alternate(router.exchange)
                if alternate is not None:
                    onward.append(alternate)
            for name in onward:
                if name not in seen:
                    seen.add(name)
                    self._hop(start, name, pending)
                    start.hops += 1
                    if start.hops >= HOPS_MAX:
                        start.hops = 0
                        yield None
        queues = tuple(found.values())
        if dependence != "more" and len(routing_keys) == 1 and changes == self._changes:
            start.remember(routing_keys[0] if dependence == "key" else None, queues)
        yield queues

    def _hop(self, start: Router, name: str, pending: list[Router]) -> None:
        """Add the router of the exchange `name` to `pending`, and note that `start` reaches it."""
        router = self.router(start.exchange.vhost, name)
        if router is not None:
            router.is_downstream = True
            self._upstream.add(start)
            pending.append(router)

    def reaches_one_by_one(self, start: Router) -> bool:
        """Say whether some message to `start` may be routed by more than its key."""
        seen = {start.exchange.name}
        pending = [start]
        while pending:
            router = pending.pop()
            exchange = router.exchange
            if router.matcher.reads in READS_EACH_MESSAGE:
                return True
            onward = {
                binding.destination
                for binding in self._model.bindings_from(exchange.vhost, exchange.name)
                if binding.kind == "exchange"
            }
            alternate = self._alternate(exchange)
            if alternate is not None:
                onward.add(alternate)
            for name in onward - seen:
                seen.add(name)
                self._hop(start, name, pending)
                if len(seen) > HOPS_MAX:
                    return True  # routing one by one is always correct, and it can pause
        return False

    def _follow_binding(self, binding: Binding, *, is_there: bool) -> None:
        router = self._routers.get((binding.vhost, binding.source))
        if router is None:
            return
        if is_there:
            router.matcher.add(binding)
        else:
            router.unbind(binding)
        router.forget()
        if router.is_downstream:
            # Finding exactly the exchanges that lead here would take a walk for each binding.
            router.is_downstream = False
            while self._upstream:
                self._upstream.pop().forget()
