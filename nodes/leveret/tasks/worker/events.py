"""What a worker tells monitors (`celery events`, Flower): itself, and each task's life.

Events are for who listens now: they are not stored, and nobody waits for them.
"""

from __future__ import annotations

import json
import os
import time
from typing import TYPE_CHECKING, Any, Final

import trio

from leveret.client import ClientError, Properties
from leveret.tasks import message, signals, states
from leveret.tasks.events import NUMBER_MAX
from leveret.tasks.exceptions import Retry
from leveret.tasks.utils.time import utcoffset
from leveret.tasks.version import version

if TYPE_CHECKING:
    from collections.abc import Mapping

    from leveret.client import Channel
    from leveret.tasks.message import Request
    from leveret.tasks.running import Ended

    from .registry import Registry

EXPIRED: Final = "expired"
TERMINATED: Final = "terminated"
"""Why a task was revoked, apart from somebody's word before it ran."""
REPR_MAX: Final = 200
"""Characters of a value in the log, and for monitors."""
SOFTWARE: Final = "leveret"
TOGETHER_S: Final = 0.5
"""How long a task's event waits for others."""
TOGETHER_MAX: Final = 24
HEARTBEAT_S: Final = 2.0
HELD_MAX: Final = 1_000
"""Events that wait to be sent; beyond it the newest are dropped."""


class Clock:
    """A Lamport clock: what a worker says is behind all that it had heard."""

    def __init__(self) -> None:
        self.value = 0

    def forward(self) -> int:
        """Return the time of something that happens now."""
        self.value += 1
        return self.value

    def heard(self, value: object) -> None:
        """Note the time of somebody else."""
        if isinstance(value, int) and value < NUMBER_MAX:
            self.value = max(self.value, value) + 1


class Events:
    """Sends the events of one worker. is_on: those of tasks, too."""

    def __init__(
        self, hostname: str, registry: Registry, *, exchange: str, pid: int, is_on: bool
    ) -> None:
        self.clock = Clock()
        self.is_on = is_on
        self.silent: frozenset[str] = frozenset()
        """Names of tasks that have no events."""
        self._hostname = hostname
        self._exchange = exchange
        self._pid = pid
        self._registry = registry
        self._heartbeat_s = 0.0
        self._held: list[dict[str, Any]] = []
        self._some, self._full = trio.Event(), trio.Event()

    def task(self, kind: str, request: Request, **fields: object) -> None:
        """Note an event of a task."""
        if self.is_on and request.task not in self.silent:
            self.tell(f"task-{kind}", request, fields)

    def received(self, request: Request) -> None:
        """Note that a task has come."""
        if self.is_on:
            self.task(
                "received",
                request,
                name=request.shadow or request.task,
                args=request.argsrepr,
                kwargs=request.kwargsrepr,
                root_id=request.root_id,
                parent_id=request.parent_id,
                retries=request.retries,
                eta=request.eta and request.eta.isoformat(),
                expires=request.expires and request.expires.isoformat(),
            )

    def ended(self, request: Request, ended: Ended) -> None:
        """Note how a task has ended."""
        if not self.is_on:
            return
        is_retry = isinstance(ended.value, Retry) and ended.value.exc is not None
        value = message.shortened(ended.value.exc if is_retry else ended.value, REPR_MAX)
        match ended.state:
            case states.SUCCESS:
                self.task("succeeded", request, result=value, runtime=ended.runtime_s)
            case states.FAILURE | states.RETRY:
                kind = "failed" if ended.is_failure else "retried"
                self.task(kind, request, exception=value, traceback=ended.traceback)
            case states.REVOKED:
                why = ended.value.args[0]
                said = {"terminated": why == TERMINATED, "expired": why == EXPIRED}
                self.task("revoked", request, signum=None, **said)
            case states.REJECTED:
                self.task("rejected", request, requeue=ended.value.requeue)

    def tell(self, type_: str, request: Request, fields: Mapping[str, object]) -> None:
        """Note an event of a task whose name is the program's own, also if the others are off."""
        if len(self._held) < HELD_MAX:
            self._held.append(self._event(type_, {"uuid": request.id, **fields}))
            self._some.set()
            if len(self._held) >= TOGETHER_MAX:
                self._full.set()

    def _event(self, kind: str, fields: Mapping[str, object]) -> dict[str, Any]:
        return {
            "hostname": self._hostname,
            # Westwards, and with summer time, as Celery's monitors take it.
            "utcoffset": utcoffset(),
            "pid": self._pid,
            "clock": self.clock.forward(),
            "timestamp": time.time(),
            **fields,
            "type": kind,
        }

    def _worker(self, kind: str) -> dict[str, Any]:
        return self._event(
            f"worker-{kind}",
            {
                "freq": self._heartbeat_s,
                "active": len(self._registry.active),
                "processed": sum(self._registry.total.values()),
                "loadavg": [round(load, 2) for load in os.getloadavg()],
                "sw_ident": SOFTWARE,
                "sw_ver": version(),
                "sw_sys": os.uname().sysname,
            },
        )

    async def run(self, channel: Channel, *, heartbeat_s: float) -> None:
        """Send what there is, until cancelled.

        heartbeat_s: the time between heartbeats; 0: there are none.
        """
        self._heartbeat_s = heartbeat_s
        await channel.declare_exchange(self._exchange, "topic")
        if not heartbeat_s:
            await self._send_tasks(channel)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_tasks, channel)
            await self._send(channel, "worker.online", self._worker("online"))
            try:
                while True:
                    await trio.sleep(heartbeat_s)
                    await self._send(channel, "worker.heartbeat", self._worker("heartbeat"))
                    signals.heartbeat_sent.send(self)
            finally:
                with trio.move_on_after(1, shield=True):
                    await self._send(channel, "worker.offline", self._worker("offline"))

    async def _send_tasks(self, channel: Channel) -> None:
        """Send the events of tasks, those of half a second together."""
        while True:
            await self._some.wait()
            with trio.move_on_after(TOGETHER_S):
                await self._full.wait()
            held, self._held = self._held, []
            self._some, self._full = trio.Event(), trio.Event()
            await self._send(channel, "task.multi", held)

    async def _send(self, channel: Channel, key: str, body: object) -> None:
        properties = Properties(
            content_type="application/json",
            content_encoding="utf-8",
            delivery_mode=1,
            headers={"hostname": self._hostname},
        )
        try:
            await channel.publish(
                json.dumps(body, default=repr).encode(),
                key,
                exchange=self._exchange,
                properties=properties,
            )
        except ClientError:
            return  # the connection says so itself, and the next event is as good
