"""Workers and schedulers in the background: their files, their user, and how they get there."""
# ruff: noqa: TID251 - it waits for a process, without a loop

from __future__ import annotations

import contextlib
import grp
import os
import pwd
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, TypeVar

import click

from leveret.cli.exits import BadConfiguration, DataUnusable, NotDone
from leveret.cli.tasks.app import worker_file

F = TypeVar("F", bound=Callable[..., object])

UP_WITHIN_S: Final = 30.0
"""How long a worker in the background may take to begin."""
ALIVE_S: Final = 1.0
"""How long one that has no file for its id is watched."""


def daemon_options(command: F) -> F:
    """Add the options that `start_daemon` obeys."""
    for option in (
        click.option(
            "--executable", metavar="FILE", help="With --detach: use another Python program."
        ),
        click.option("--umask", metavar="OCTAL", help="Permissions that new files don't get."),
        click.option("--gid", metavar="GROUP", help="Run as this group."),
        click.option("--uid", metavar="USER", help="Run as this user."),
        click.option("-D", "--detach", is_flag=True, help="Run in the background."),
        click.option(
            "--pidfile", metavar="FILE", help="File for the process ID while the program runs."
        ),
        click.option(
            "-f",
            "--logfile",
            metavar="FILE",
            help="Log file; %n is the worker's name, and %h the host.",
        ),
    ):
        command = option(command)
    return command


def start_daemon(name: str) -> tuple[Path | None, Path | None]:
    """Become the user that the options name, and go to the background if they say so.

    Returns the files for the process's id and for the log. name: of the worker.
    """
    said = click.get_current_context().params
    _become(said["uid"], said["gid"], said["umask"])
    pid_path, log_path = worker_file(said["pidfile"], name), worker_file(said["logfile"], name)
    if said["detach"]:
        _detach(said["executable"] or sys.executable, pid_path, log_path)
        click.get_current_context().exit()
    return pid_path, log_path


def _become(user: str | None, group: str | None, umask: str | None) -> None:
    """Give up the rights of who started us. Both may be a name or a number.

    Raises:
        BadConfiguration: there is no such user or group, or it takes root to become one.
    """
    try:
        if umask is not None:
            os.umask(int(umask, 8))
        if user is None and group is None:
            return
        entry = None
        if user is not None:
            entry = pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
        if group is not None:
            gid = int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid
        else:
            assert entry is not None
            gid = entry.pw_gid
        uid = os.getuid() if entry is None else entry.pw_uid
        if (uid, gid) == (os.getuid(), os.getgid()):
            return  # as when the worker in the background reads the same options
        if entry is not None:
            os.initgroups(entry.pw_name, gid)
        os.setgid(gid)
        os.setuid(uid)
    except (KeyError, ValueError) as error:
        raise BadConfiguration(
            f"--uid, --gid or --umask has an invalid value: {error.args[0]}"
        ) from error
    except PermissionError as error:
        raise BadConfiguration("only root can run a worker as another user") from error


@contextlib.contextmanager
def held_by(path: Path | None, pid: int) -> Iterator[None]:
    """Have a file hold the id of a process; refuse if another one that lives has it."""
    if path is None:
        yield
        return
    other = pid_in(path)
    if other is not None and other != pid:
        raise DataUnusable(
            f"process {other} is using the file {path}. Stop that process, or choose another "
            "--pidfile"
        )
    path.write_text(f"{pid}\n")
    try:
        yield
    finally:
        path.unlink(missing_ok=True)


def pid_in(path: Path) -> int | None:
    """Return the process in a file if it lives."""
    try:
        pid = int(path.read_text().strip())
        os.kill(pid, 0)
    except PermissionError:
        return pid  # another user's
    except (OSError, ValueError):
        return None
    return pid


def _detach(python: str, pid_path: Path | None, log_path: Path | None) -> None:
    """Start the same command line again without a terminal, and see it run.

    Raises:
        NotDone: it ended at once.
    """
    arguments = [one for one in sys.argv[1:] if one not in {"-D", "--detach"}]
    with (log_path or Path(os.devnull)).open("ab") as output:
        started = subprocess.Popen(  # noqa: S603 - what was typed
            [python, "-m", "leveret.cli.main", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    deadline = time.monotonic() + (ALIVE_S if pid_path is None else UP_WITHIN_S)
    while time.monotonic() < deadline and (pid_path is None or pid_in(pid_path) is None):
        if started.poll() is not None:
            said = log_path.read_text(errors="replace").strip() if log_path is not None else ""
            raise NotDone(
                said.splitlines()[-1]
                if said
                else "the worker ended; to see why, write its log to a file with -f FILE"
            )
        time.sleep(0.05)
