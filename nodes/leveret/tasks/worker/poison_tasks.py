"""Isolates tasks that may have crashed a worker, so that they don't crash the next one.

Workers tell each other about suspected tasks by publishing reports. The reports go to the stream
that also announces revocations, and older workers ignore them. A worker reports three events:

- A worker process died. The process that replaces it reports which tasks were running.
- A redelivered task starts. This counts the attempt even if the whole container is killed, so that
  no replacement process can report the crash.
- An isolated task crashed its process. The task's function must be at fault, so all other calls of
  this function are isolated, too.
"""

from __future__ import annotations

import json
import logging
import pickle
import time
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from leveret.client import Channel, ClientError, Properties, connect, lowlevel
from leveret.task_protocol.names import REVOCATION_STREAM
from leveret.task_protocol.revocations import STAMPS_HEADER
from leveret.tasks.endpoint.async_transport import AsyncTransport
from leveret.tasks.protocol.message import Request

from .batched_lookup import BatchedLookup
from .crash_journal import CrashReport
from .duplicates import attempt_key

log = logging.getLogger("leveret.tasks.worker")

SUSPECTS_HEADER: Final = "suspects"
"""The header that holds a crash report, as JSON."""
SUSPECT_ISOLATION_S: Final = 60.0
CULPRIT_ISOLATION_S: Final = 3600.0
"""How long all calls of a task run in their own process after one call has crashed its isolated
process."""
TRACKED_RUNS_MAX: Final = 50_000
COUNT_EXPIRY_S: Final = 6 * 3600.0
"""The time after which a task's count of unfinished runs is reset. Otherwise daily reboots or
reused IDs would add up as crashes."""


def _crash_report_properties(
    runs: Iterable[str] = (), names: Iterable[str] = (), duration_s: float = 0
) -> Properties:
    """Return the properties of a crash report message.

    runs: the keys of the attempts that started without finishing.
    names: the names of the tasks to isolate for `duration_s` seconds.
    """
    payload = {"runs": sorted(runs), "names": sorted(set(names)), "until": time.time() + duration_s}
    # The empty stamps make older workers revoke nothing.
    return Properties(
        headers={STAMPS_HEADER: "{}", SUSPECTS_HEADER: json.dumps(payload)}, delivery_mode=2
    )


async def connect_and_publish_crash_report(urls: Sequence[str], report: CrashReport) -> None:
    """Publish a crash report over a new connection.

    Raises:
        ClientError: the broker is unreachable.
    """
    async with connect(urls, name="leveret worker") as connection, connection.channel() as channel:
        await publish_crash_report(channel, report)


async def publish_crash_report(channel: Channel, report: CrashReport) -> None:
    """Publish a dead process's unstored results and suspected tasks, and then free its tasks.

    Each finished step is removed from the report, so a call that was cut short can be continued.
    """
    while report.unstored_results:
        routing_key, header, body = pickle.loads(report.unstored_results[-1])  # noqa: S301 - our own
        await channel.publish(body, routing_key, properties=Properties.decode(header))
        report.unstored_results.pop()
    if report.suspects:
        runs, names = zip(*report.suspects, strict=True)
        await channel.publish(
            b"",
            REVOCATION_STREAM,
            properties=_crash_report_properties(runs, names, SUSPECT_ISOLATION_S),
        )
        report.suspects.clear()
    with suppress(ClientError):  # then the tasks wait for the end of the grace period
        while report.sessions:
            await lowlevel.abandon_session(channel, *report.sessions[-1])
            report.sessions.pop()


class CrashCounts:
    """A worker's counts of unfinished runs, and the task names that must be isolated.

    Examples:
        >>> suspects = CrashCounts()
        >>> until = time.time() + 60
        >>> suspects.apply_report({"runs": ["7.0"], "names": ["crash"], "until": until})
        >>> suspects.unfinished_runs("7.0"), suspects.is_isolated("crash")
        (1, True)
    """

    def __init__(self) -> None:
        self._unfinished_runs: OrderedDict[str, tuple[int, float]] = OrderedDict()
        """For each attempt key, the number of runs that started without finishing, and the time of
        the latest report."""
        self._isolated_until: dict[str, float] = {}
        """For each task name, the time until which all its calls are isolated."""

    def apply_report(self, payload: Mapping[str, Any]) -> None:
        """Update the counts from a crash report.

        Raises:
            LookupError, TypeError, ValueError: it is malformed.
        """
        until = float(payload["until"])
        runs, names = ([str(one) for one in list(payload[part])] for part in ("runs", "names"))
        for run in runs:
            count, reported_at = self._unfinished_runs.pop(run, (0, 0.0))
            self._unfinished_runs[run] = (
                (count + 1 if until - reported_at < COUNT_EXPIRY_S else 1),
                until,
            )
            if len(self._unfinished_runs) > TRACKED_RUNS_MAX:
                self._unfinished_runs.popitem(last=False)
        if until > time.time():
            self._isolated_until.update(
                {name: max(until, self._isolated_until.get(name, 0)) for name in names}
            )

    def unfinished_runs(self, key: str) -> int:
        """Return how often an attempt is known to have started without finishing."""
        count, reported_at = self._unfinished_runs.get(key, (0, 0.0))
        return count if time.time() - reported_at < COUNT_EXPIRY_S else 0

    def is_isolated(self, name: str) -> bool:
        """Return whether all calls of the task `name` must run isolated now."""
        until = self._isolated_until.get(name)
        if until is not None and until < time.time():
            del self._isolated_until[name]
            return False
        return until is not None


class SuspectReporter:
    """Tells all workers about the tasks that may crash a process."""

    def __init__(self, transport: AsyncTransport) -> None:
        self._transport = transport
        self._rerun_reports = BatchedLookup(self._publish_reruns)

    async def report_rerun(self, request: Request) -> None:
        """Report to all workers that a redelivered task is starting again."""
        await self._rerun_reports.get(attempt_key(request))

    async def _publish_reruns(self, runs: set[str]) -> dict[str, bool]:
        await self._transport.channel.publish(
            b"", REVOCATION_STREAM, properties=_crash_report_properties(runs)
        )
        return {}

    async def report_culprit(self, request: Request) -> None:
        """Report to all workers that a task crashed its process while isolated."""
        properties = _crash_report_properties(names=[request.task], duration_s=CULPRIT_ISOLATION_S)
        try:
            await self._transport.channel.publish(b"", REVOCATION_STREAM, properties=properties)
        except ClientError as error:
            log.warning(
                "task %s crashed a worker process, and the other workers could not be notified. "
                "Reason: %s",
                request.task,
                error,
            )
