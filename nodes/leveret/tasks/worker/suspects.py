"""Tasks that may have killed a worker, so that they don't kill the next one.

Every worker hears of them by the stream of revoked tasks, whose older readers see nothing in such a
message. Three things are written there:

- what ran when a worker's process died. The next process of that worker writes it at once, before
  it does anything else.
- that a task begins which the broker gives again. If nobody is left to write what ran, because a
  whole container was killed, this tells that the task had its part in that.
- that a task died though it was alone. Then its function is to blame, so other calls of it run
  alone, too.
"""

from __future__ import annotations

import json
import logging
import pickle
import time
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from leveret.client import Channel, ClientError, Properties, connect
from leveret.tasks.control import REVOKED, STAMPS
from leveret.tasks.endpoint.native import TrioLink
from leveret.tasks.message import Request

from .finished import run_of
from .record import Lost
from .together import Together

log = logging.getLogger("leveret.tasks.worker")

SUSPECTS: Final = "suspects"
"""The header of a message about them, as JSON."""
RUNS_MAX: Final = 5
"""A task that has begun so often and never ended has failed."""
BESIDE_S: Final = 60.0
ALONE_S: Final = 3600.0
"""How long all calls of a function run alone: after it ran in a worker that died, and after it died
alone."""
KNOWN_MAX: Final = 50_000
COUNTED_S: Final = 6 * 3600.0
"""How long runs of a task are counted from one to the next: it may also have been interrupted by
people who restart its machine every day, or its id may be used again."""


def _message(runs: Iterable[str] = (), names: Iterable[str] = (), for_s: float = 0) -> Properties:
    """Return the message that tells of runs without an end, and of names that run alone."""
    told = {"runs": sorted(runs), "names": sorted(set(names)), "until": time.time() + for_s}
    # For workers that don't know of suspects it revokes nothing.
    return Properties(headers={STAMPS: "{}", SUSPECTS: json.dumps(told)}, delivery_mode=2)


async def tell_dead(urls: Sequence[str], lost: Lost) -> None:
    """Have all workers know what a process ran that died, by a connection of its own.

    Raises:
        ClientError: there is no broker.
    """
    async with connect(urls, name="leveret worker") as connection, connection.channel() as channel:
        await send_dead(channel, lost)


async def send_dead(channel: Channel, lost: Lost) -> None:
    """Do as `tell_dead`, by a channel."""
    for answer in lost.answers:
        to, header, body = pickle.loads(answer)  # noqa: S301 - of our own memory
        await channel.publish(body, to, properties=Properties.decode(header))
    if lost.suspects:
        runs, names = zip(*lost.suspects, strict=True)
        await channel.publish(b"", REVOKED, properties=_message(runs, names, BESIDE_S))
    lost.is_told = True


class Suspects:
    """What one worker knows of them.

    Examples:
        >>> suspects = Suspects()
        >>> suspects.heard({"runs": ["7.0"], "names": ["crash"], "until": time.time() + 60})
        >>> suspects.runs("7.0"), suspects.has_name("crash"), suspects.runs("8.0")
        (1, True, 0)
    """

    def __init__(self) -> None:
        self._runs: OrderedDict[str, tuple[int, float]] = OrderedDict()
        """How often a run began that never ended, and when the last time was."""
        self._names: dict[str, float] = {}
        """Until when all calls of a function run alone."""

    def heard(self, said: Mapping[str, Any]) -> None:
        """Take what a message says.

        Raises:
            LookupError, TypeError, ValueError: it is malformed.
        """
        until = float(said["until"])
        runs, names = ([str(one) for one in list(said[part])] for part in ("runs", "names"))
        for run in runs:
            count, at = self._runs.pop(run, (0, 0.0))
            self._runs[run] = (count + 1 if until - at < COUNTED_S else 1), until
            if len(self._runs) > KNOWN_MAX:
                self._runs.popitem(last=False)
        if until > time.time():
            self._names.update({name: max(until, self._names.get(name, 0)) for name in names})

    def runs(self, run: str) -> int:
        """Return how often a task began and never ended, as far as anybody noticed."""
        count, at = self._runs.get(run, (0, 0.0))
        return count if time.time() - at < COUNTED_S else 0

    def has_name(self, name: str) -> bool:
        """Whether all calls of a function are to run alone now."""
        until = self._names.get(name)
        if until is not None and until < time.time():
            del self._names[name]
            return False
        return until is not None


class Caution:
    """Says which tasks of a worker run alone, and tells other workers why."""

    def __init__(self, link: TrioLink, suspects: Suspects) -> None:
        self._link = link
        self._suspects = suspects
        self._begins = Together(self._tell_begins)

    def runs(self, request: Request) -> int:
        """Return how often a task has begun and never ended, as far as is known."""
        return self._suspects.runs(run_of(request))

    async def begins(self, request: Request) -> None:
        """Have all workers know that such a task begins once more."""
        await self._begins.about(run_of(request))

    def has_name(self, request: Request) -> bool:
        """Whether all calls of its function run alone."""
        return self._suspects.has_name(request.task)

    async def _tell_begins(self, runs: set[str]) -> dict[str, bool]:
        await self._link.channel.publish(b"", REVOKED, properties=_message(runs))
        return {}

    async def blame(self, request: Request) -> None:
        """Have all workers know that a task died though it was alone."""
        properties = _message(names=[request.task], for_s=ALONE_S)
        try:
            await self._link.channel.publish(b"", REVOKED, properties=properties)
        except ClientError as error:
            log.warning(
                "task %s crashed a worker process, and the other workers could not be notified. "
                "Reason: %s",
                request.task,
                error,
            )
