"""`leveret node --processes`: the parent of a node's processes starts, restarts and stops them."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import shutil
import signal
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final, cast

import click
import trio

from leveret.cli.ask import ask_node
from leveret.cli.exits import (
    KINDS,
    BadConfiguration,
    DataUnusable,
    Failure,
    InternalFailure,
    PortUnusable,
    failure_in,
)
from leveret.cli.failures import failure_of, unusable_port
from leveret.cli.lifetime import stopped_by_signals
from leveret.cli.local.children import POLL_S, Child, State, stop_children
from leveret.cli.local.free_ports import trouble_with
from leveret.management.operations.replies import ClusterStatus, NodeStatus
from leveret.node.configuration.sections import NodeConfig
from leveret.node.machine.folder import FolderUnusable, folder_of, hold_folder
from leveret.node.machine.memory import processors
from leveret.node.members.membership import membership_in
from leveret.server.processes import TooFewProcesses, numbers
from leveret.transport.identity import Address

log = logging.getLogger("leveret.processes")

GRACE_S: Final = 2.0
"""A process ends itself a second after its stop timeout; so much later it is killed."""
AGAIN_S: Final = (1.0, 30.0)
"""Rest before a process that died is started again: at first, and at most. Each time it doubles."""
WELL_AFTER_S: Final = 60.0
"""Who has served for so long begins with the first rest again."""
ANSWER_WITHIN_S: Final = 1.0
"""One that takes longer to tell does not serve yet."""
RENEWED_WITHIN_S: Final = 120.0
"""How long one that is renewed may take until it serves; then the others stay as they are."""


@dataclass(kw_only=True)
class Member(Child):
    """One of the node's processes."""

    number: int
    folder: Path
    up_since: float = 0.0
    rest_s: float = 0.0
    """Before its next start."""
    was_told_to_end: bool = False
    """To start again at once."""
    served: trio.Event = field(default_factory=trio.Event)
    """Set while its process serves."""


class Processes:
    """The processes of one node, which `run` looks after."""

    def __init__(
        self,
        config: NodeConfig,
        which: Sequence[int],
        *,
        command: Callable[[int], Sequence[str]],
        keeps: Sequence[int] = (),
        serves: Callable[[Member], Awaitable[bool]] | None = None,
    ) -> None:
        """Take what to run; nothing is started yet.

        command: the command line of a process, by its number. keeps: descriptors that it holds.
        serves: says whether one that was started serves clients; None: asks its control socket.
        """
        self._serves = serves or _serves
        self._config = config
        self._command = command
        self._keeps = keeps
        self._renewal_wanted = trio.Event()
        self.members = [
            Member(number=number, folder=folder_of(config.node.data_dir, number))
            for number in which
        ]

    async def run(self, on_ready: Callable[[], Awaitable[None]]) -> None:
        """Run all of them until cancelled, then stop them; ends by itself when all have left.

        on_ready: called once, when all serve.

        Raises:
            Failure: one cannot start, or was not stopped in time.
        """
        late: Sequence[Member] = ()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._renew_when_wanted)
                await self._watch(on_ready)
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                within_s = self._config.node.stop_timeout_s + GRACE_S
                late = await stop_children(self.members, within_s)
        if late:
            named = " and ".join(str(member.number) for member in late)
            raise InternalFailure(f"process {named} did not stop in time, so it was killed")

    def renew(self) -> None:
        """Have each process end and start again, one after the other."""
        self._renewal_wanted.set()

    def kill(self) -> None:
        """Kill all that run."""
        for member in self.members:
            if member.process is not None:
                member.process.kill()

    async def _watch(self, on_ready: Callable[[], Awaitable[None]]) -> None:
        is_ready = False
        while self.members:
            for member in list(self.members):
                code = member.see_end()
                if code is not None:
                    await self._ended(member, code, is_ready=is_ready)
                elif member.state is State.STARTING and await self._serves(member):
                    member.state, member.up_since = State.UP, trio.current_time()
                    member.served.set()
                    log.info(
                        "one of the node's processes now accepts clients",
                        extra={"number": member.number, "pid": member.pid},
                    )
            for member in self.members:
                if member.state is State.DOWN and self._may_start(member):
                    member.launch(self._command(member.number), keeps=self._keeps)
            if not is_ready and all(member.state is State.UP for member in self.members):
                is_ready = True
                await on_ready()
            await trio.sleep(POLL_S)

    def _may_start(self, member: Member) -> bool:
        if trio.current_time() < member.down_since + member.rest_s:
            return False
        # A new one joins by the first; members need each other to serve, and start together.
        before = self.members[: self.members.index(member)]
        return (
            not before
            or membership_in(member.folder) is not None
            or all(one.state is State.UP for one in before)
        )

    async def _ended(self, member: Member, code: int, *, is_ready: bool) -> None:
        """Decide what becomes of a member whose process has ended.

        Raises:
            Failure: nothing is to be had by another start.
        """
        if member.served.is_set():
            member.served = trio.Event()
        if member.was_told_to_end:
            member.was_told_to_end, member.rest_s = False, 0.0
            return
        if code == 0 and await self._has_left(member):
            self.members.remove(member)
            return
        if not is_ready and code in KINDS:
            raise KINDS[code](
                f"process {member.number} of the node cannot start; the reason is in the lines"
                " above"
            )
        first_s, most_s = AGAIN_S
        was_well = member.up_since and member.down_since - member.up_since > WELL_AFTER_S
        member.rest_s = first_s if was_well else min(max(2 * member.rest_s, first_s), most_s)
        member.up_since = 0.0
        log.warning(
            "a process of this node has exited; starting it again",
            extra={"number": member.number, "how": member.ending, "in_s": member.rest_s},
        )

    async def _has_left(self, member: Member) -> bool:
        """Say whether the cluster has removed a member; its folder is of no use then."""
        others = [one for one in self.members if one is not member and one.state is State.UP]
        kept = membership_in(member.folder)
        if len(self.members) == 1:
            return True  # as a node alone, it ends when it is told to
        for other in others:
            try:
                status = await ask_node(other.folder, "cluster status", ClusterStatus)
            except Failure:
                continue
            if kept is None or kept.node in {node.node for node in status.nodes}:
                return False
            if member.number > 1:
                log.warning(
                    "a node process was removed from the cluster, so its data is being deleted",
                    extra={"number": member.number},
                )
                await trio.to_thread.run_sync(partial(shutil.rmtree, member.folder))
            else:  # its folder has those of the others in it
                log.error(
                    "the node's first process was removed from the cluster. Keep the data folder, "
                    "because the node's other processes still need it"
                )
            return True
        return False

    async def _renew_when_wanted(self) -> None:
        while True:
            await self._renewal_wanted.wait()
            self._renewal_wanted = trio.Event()
            log.info("restarting the node's processes, one after the other")
            for member in list(self.members):
                if not await self._renewed(member):
                    log.error(
                        "the restart is incomplete, because one of the node's processes did not "
                        "become ready. Fix the cause, then send SIGHUP again",
                        extra={"number": member.number, "within_s": RENEWED_WITHIN_S},
                    )
                    break
            else:
                log.info("all processes were restarted")

    async def _renewed(self, member: Member) -> bool:
        """Have a member start anew once all serve; return whether it serves then."""
        with trio.move_on_after(RENEWED_WITHIN_S) as waiting:
            for one in self.members:
                await one.served.wait()
            if member.process is not None:
                member.served = trio.Event()
                member.was_told_to_end = True
                member.process.terminate()
            await member.served.wait()
        return not waiting.cancelled_caught


async def _has_guest(member: Member) -> bool:
    with contextlib.suppress(Failure):
        users = await ask_node(member.folder, "list_users", list[dict[str, object]])
        return any(one["user"] == "guest" for one in users)
    return True


async def _serves(member: Member) -> bool:
    with trio.move_on_after(ANSWER_WITHIN_S), contextlib.suppress(Failure):
        status = await ask_node(member.folder, "status", NodeStatus)
        return status.pid == member.pid and status.phase == "serving"
    return False


def run_processes(
    config: NodeConfig,
    *,
    command: Callable[[int, int], Sequence[str]],
    check: Callable[[], object],
    welcome: Callable[[Sequence[int], bool], str],
) -> None:
    """Run a node of several processes until a signal stops it; SIGHUP starts each of them anew.

    command: the command line of a process, by its number and how many there are. check: reads the
        configuration that the processes would start with now. welcome: what people are told when
        all serve, by the processes' ids, and whether `guest` exists.

    Raises:
        Failure: it could not start, or failed later.
    """
    data_dir = config.node.data_dir
    try:
        with hold_folder(data_dir) as held:
            which = numbers(config, processors())
            _check_ports(config)
            processes = Processes(
                config, which, command=lambda number: command(number, len(which)), keeps=[held]
            )

            async def on_ready() -> None:
                if config.logging.format == "text":
                    pids = [member.pid for member in processes.members if member.pid is not None]
                    click.echo(welcome(pids, await _has_guest(processes.members[0])), err=True)

            trio.run(_run, processes, config, check, on_ready)
    except TooFewProcesses as error:
        raise BadConfiguration(str(error)) from error
    except FolderUnusable as error:
        raise DataUnusable(str(error)) from error
    except Failure:
        raise
    except Exception as error:
        failure = failure_in(error) if isinstance(error, ExceptionGroup) else None
        if failure is not None:
            raise failure from None
        raise failure_of(error, config) from error


def _check_ports(config: NodeConfig) -> None:
    """See that nobody else has the ports that are shared: another node might share them, too."""
    trouble = unusable_port(config, is_shared=False)
    if trouble is not None:
        raise PortUnusable(trouble)
    for name in ("management.listen", "management.tls_listen"):
        for address in cast("tuple[Address, ...]", config.value(name)):
            if trouble_with(address) == errno.EADDRINUSE:
                raise PortUnusable(
                    f"the address {address} is already in use, perhaps by another node. Set "
                    f"{name} to another address, or to an empty value if you do not need it"
                )


async def _run(
    processes: Processes,
    config: NodeConfig,
    check: Callable[[], object],
    on_ready: Callable[[], Awaitable[None]],
) -> None:
    token = trio.lowlevel.current_trio_token()
    within_s = config.node.stop_timeout_s + 2 * GRACE_S

    def renew() -> None:
        try:
            check()
        except Failure as error:
            reason = error.format_message()  # its stack would say no more
            log.error(  # noqa: TRY400
                "did not restart this node's processes after SIGHUP, because the configuration "
                "has an error",
                extra={"reason": reason},
            )
        else:
            processes.renew()

    with trio.CancelScope() as scope:
        stop = partial(token.run_sync_soon, scope.cancel, idempotent=True)
        with (
            stopped_by_signals(stop, within_s=within_s, kill=processes.kill),
            _renewed_by_hangup(partial(token.run_sync_soon, renew, idempotent=True), stop),
        ):
            await processes.run(on_ready)


@contextlib.contextmanager
def _renewed_by_hangup(renew: Callable[[], None], stop: Callable[[], None]) -> Iterator[None]:
    """Call `renew` on each SIGHUP, but `stop` on one that says that our terminal is gone."""
    had_terminal = _has_terminal()

    def on_signal(_number: int, _frame: FrameType | None) -> None:
        (stop if had_terminal and not _has_terminal() else renew)()

    before = signal.signal(signal.SIGHUP, on_signal)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True
