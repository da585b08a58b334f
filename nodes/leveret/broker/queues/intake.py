"""What this node's clients bring to a queue's log: publishes, and ends of messages.

All that a batch brings becomes one command, and the reply to it is the answer to all publishers.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, cast

from leveret.actors import tell
from leveret.broker.publishing.run import ALL
from leveret.consensus import Unknown

from .leader.burying import bury_refused
from .leader.chores import PART_MAX
from .logs.home import AwayLog
from .messages import GoOn
from .replicated import machine
from .replicated.incoming import Origin
from .replicated.message_life import read_lives
from .replicated.ranges import to_ranges
from .seams import UNREACHABLE

if TYPE_CHECKING:
    from collections.abc import Iterable

    from leveret.actors import Ref
    from leveret.broker.publishing.lag import Lag
    from leveret.broker.publishing.run import PublishRun

    from .features import QueueFeatures
    from .leader.lead import Lead
    from .messages import ConfirmedSettle, ForLead
    from .seams import Desk, QueueContext, QueueLog

COMMAND_BYTES_MAX: Final = 1 << 20
"""Messages of one batch beyond this go into a further command, so that no entry grows huge."""


class Intake:
    """See the module; what waits for it is on the desk, and outlives it there."""

    def __init__(
        self,
        uid: int,
        features: QueueFeatures,
        *,
        log: QueueLog,
        context: QueueContext,
        desk: Desk,
        ref: Ref[ForLead],
    ) -> None:
        """Submit for queue `uid`, whose actor is `ref`."""
        self._uid = uid
        self.features = features
        self._log = log
        self._context = context
        self._desk = desk
        self._ref = ref
        self.lag: Lag | None = None
        """That of the queue's lead, if it is here."""
        self.has_written_consumer = False
        """Whether a consumer that doesn't wait for the disk has attached on this node."""

    def submit_published(self) -> None:
        """Have the log take what was published."""
        runs: list[PublishRun] = []
        size = 0
        incoming, self._desk.incoming = self._desk.incoming, []
        for run in incoming:
            if run.is_transfer:
                if runs:
                    self._submit_runs(runs)
                    runs, size = [], 0
                self._submit_runs([run])
                continue
            runs.append(run)
            size += run.size_bytes
            if size >= COMMAND_BYTES_MAX:
                self._submit_runs(runs)
                runs, size = [], 0
        if runs:
            self._submit_runs(runs)

    def _submit_runs(self, runs: list[PublishRun]) -> None:
        features = self.features
        records: list[bytes] = []
        is_numbered = is_recorded = False
        limit = features.limit if runs[0].is_transfer else features.publish_limit
        has_lives = features.looks_into_messages or limit is not None
        for run in runs:
            records += run.records
            is_numbered = is_numbered or run.numbering is not None
            has_lives = has_lives or run.has_lives
            is_recorded = is_recorded or run.is_recorded
        if is_recorded or self._uid not in self._context.recorder.quiet:
            self._context.recorder.published(self._uid, runs)
        if features.stream is not None:
            command = machine.enqueue_stream(self._uid, records, origins_of(runs))
        elif has_lives:
            lives = read_lives(records, features)
            command = machine.enqueue_lives(self._uid, records, origins_of(runs), lives, limit)
        elif is_numbered:
            command = machine.enqueue_numbered(self._uid, records, origins_of(runs))
        else:
            command = machine.enqueue(self._uid, records)
        durability = features.durability
        # Group commit would delay a client that doesn't wait for the disk. Only single messages
        # skip it, because batches would become many small entries instead of a large one.
        if len(records) == 1 and (self.has_written_consumer or not durability.waits_for_sync):
            durability = durability.immediate
        stored = partial(self._stored, runs)
        is_certain = limit is None and not runs[0].is_transfer
        if isinstance(self._log, AwayLog) and is_certain and any(run.queues > 1 for run in runs):
            self._log.submit_shared(command, stored)
        else:
            self._log.submit(command, stored, durability)

    def _stored(self, runs: list[PublishRun], reply: object) -> None:
        features = self.features
        if features.overflow == "reject-publish-dlx" and not runs[0].is_transfer:
            match reply:
                case ("full", int(taken)):
                    refused = [record for run in runs for record in run.records][taken:]
                    bury_refused(self._uid, refused, features, self._context, self._ref)
        if reply is Unknown.REPLY and features.publish_limit is not None:
            reply = machine.full(0)  # perhaps refused: rather a message too many than one too few
        if self.lag is not None and self.lag.is_behind:
            for run in runs:
                if run.queues == 1:  # else its publisher would wait for one queue of several
                    run.lag = self.lag
        if self._log.is_durable and features.durability.waits_for_sync:
            for run in runs:
                run.durability = features.durability
        if reply == machine.OK:
            for run in runs:
                run.answer()
            return
        match reply:
            case ("full", int(taken)):
                self._context.recorder.refused(self._uid, runs, taken)
            case _ if reply in (UNREACHABLE, machine.INVALID):
                self._context.recorder.refused(self._uid, runs, 0)
        _answer(runs, reply)

    def submit_settled(self, lead: Lead | None) -> None:
        """Have the log end what consumers are done with; `lead` is the queue's, if it is here."""
        desk = self._desk
        sequences, desk.settling = desk.settling[:PART_MAX], desk.settling[PART_MAX:]
        if desk.settling:
            tell(self._ref, GoOn())

        # No client hears of it; should it be lost with this node, the messages come again.
        ended = (lambda _: None) if lead is None else lead.settler.ends(sequences)
        command = machine.settle(self._uid, to_ranges(sequences))
        self._log.submit(command, ended, self.features.durability.deferred)

    def submit_confirmed(self, settle: ConfirmedSettle, lead: Lead | None) -> None:
        """Have the log end messages at once, and report the outcome when the disks have it."""
        sequences = settle.sequences
        ended = None if lead is None else lead.settler.ends(sequences)

        def applied(reply: object) -> None:
            if ended is not None:
                ended(reply)
            match reply:
                case ("taken", [*taken]):
                    bounds = cast("list[int]", taken)
                    pairs = zip(bounds[::2], bounds[1::2], strict=True)
                    settle.done({one for low, high in pairs for one in range(low, high + 1)})
                case machine.OK | machine.GONE:
                    settle.done(sequences)
                case _:  # the reply was lost, so another consumer may have been first
                    settle.done(())

        can_take = self._context.format() >= machine.TAKE_FORMAT
        command = (machine.take if can_take else machine.settle)(self._uid, to_ranges(sequences))
        self._log.submit(command, applied)


def origins_of(runs: Iterable[PublishRun]) -> list[Origin]:
    """Return whose numbers the messages of all `runs` have, what follows on itself as one."""
    origins: list[Origin] = []
    for run in runs:
        before = origins[-1] if origins else Origin("", 0, 0)
        publisher, first = "", 0 if before.publisher else before.stop
        if run.numbering is not None:
            publisher, first = run.numbering.publisher, run.first_number
        stop = first + len(run.records)
        if origins and (before.publisher, before.stop) == (publisher, first):
            origins[-1] = before._replace(stop=stop)
        else:
            origins.append(Origin(publisher, first, stop))
    return origins


def _answer(runs: list[PublishRun], reply: object) -> None:
    match reply:
        case ("full", int(taken)):
            for run in runs:
                run.answer(taken=max(taken, 0))
                taken -= len(run.records)
        case machine.GONE:
            for run in runs:
                run.gone()
        case _:
            for run in runs:
                run.answer(taken=0 if reply in (UNREACHABLE, machine.INVALID) else ALL)
