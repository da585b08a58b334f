"""The processes of the user's commands, and which of them owns a connection."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from leveret.cli.chaos import reaper
from leveret.cli.chaos.observations import Activity
from leveret.cli.local.children import ChildProcess, log_tail, stop_children

LOG_LINES: Final = 6


@dataclass
class Program(ChildProcess):
    """One of the user's commands, running or not."""

    activity: Activity
    log_file: Path
    env: Mapping[str, str]
    is_exit_expected: bool = False

    @property
    def will_restart(self) -> bool:
        """Whether the command is supervised, and has failed after a fault."""
        end = self.activity.exit
        return self.activity.is_supervised and end is not None and bool(end.code and end.fault)

    def start(self) -> None:
        """Start the command, which must not be running."""
        command = [sys.executable, "-P", "-m", reaper.__name__, str(os.getpid())]
        with self.log_file.open("ab" if self.start_count else "wb") as log:
            self.launch([*command, self.activity.command], log, env=self.env)
        self.is_exit_expected = False

    def kill(self) -> None:
        """Kill all of the command's processes."""
        if self.process is not None:
            self.is_exit_expected = True
            self.activity.kill_count += 1
            self.process.send_signal(reaper.KILL_SIGNAL)

    def last_output(self) -> str:
        """Return the last lines that the command has printed, indented."""
        return log_tail(self.log_file, LOG_LINES)


async def stop_programs(programs: Sequence[Program]) -> None:
    """Stop the programs with SIGTERM, or with SIGKILL if that takes too long."""
    for program in programs:
        program.is_exit_expected = True
    await stop_children(programs, 2 * reaper.STOP_TIMEOUT_S)


async def find_owner(
    programs: Sequence[Program], client_port: int, server_port: int
) -> Program | None:
    """Return the program that has opened a local TCP connection."""
    running = {program.pid: program for program in programs if program.pid is not None}

    def search() -> Program | None:
        name, tree = _socket_name(client_port, server_port), reaper.ProcessTree()
        for root, program in running.items():
            if any(name in _open_files(pid) for pid in tree.descendants(root)):
                return program
        return None

    # /proc is slow. If it held up the proxy, logins would time out and cause more connections.
    return await trio.to_thread.run_sync(search)


def _socket_name(client_port: int, server_port: int) -> str | None:
    """Return the name of a client's socket in /proc. The tables are slow, so stop at its row."""
    ports = f"{client_port:04X}", f"{server_port:04X}"
    for table in "tcp", "tcp6":
        with suppress(FileNotFoundError), Path("/proc/net", table).open() as rows:
            for columns in map(str.split, rows):
                if (columns[1][-4:], columns[2][-4:]) == ports:
                    return f"socket:[{columns[9]}]"
    return None


def _open_files(pid: int) -> list[str]:
    names = []
    with suppress(OSError):  # the process has ended
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):  # the file was closed
                names.append(str(descriptor.readlink()))
    return names
