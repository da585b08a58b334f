"""`leveret multi`: start, restart and stop several workers of this machine by their names."""
# ruff: noqa: TID251 - it waits for processes, without a loop

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import click

from leveret.cli.exits import BadConfiguration, NotDone
from leveret.cli.tasks.app import before_command, worker_file, worker_name
from leveret.cli.tasks.daemon import pid_in

PID_FILE: Final = "%n.pid"
LOG_FILE: Final = "%n%I.log"
ACTIONS: Final = ("start", "restart", "stop", "stopwait", "kill", "show", "names")
OLD_ACTIONS: Final = {"stop_verify": "stopwait"}
"""Other words of Celery's."""


class Node(NamedTuple):
    """A worker of the command line."""

    name: str
    pid_file: Path
    command: list[str]

    @property
    def pid(self) -> int | None:
        """Its process, if it lives."""
        return pid_in(self.pid_file)


_OF_SOME: Final = re.compile(r"(--?[\w-]+):([^=\s]+)(?:=(.*))?")
"""An option for some of the workers: `-c:1-3 10`, `-Q:w2 feeds`, `--concurrency:w1,w2=4`."""


def _of_some(words: list[str], number: int, name: str) -> Iterator[str]:
    """Yield what is for one worker, the `number`th by its order from 1 on."""
    rest = list(words)
    while rest:
        word = rest.pop(0)
        found = _OF_SOME.fullmatch(word)
        if found is None:
            yield word
            continue
        option, whose, value = found.groups()
        if value is None and rest and not rest[0].startswith("-"):
            value = rest.pop(0)  # else it has none, as -B
        if any(_is_meant(one, number, name) for one in whose.split(",")):
            yield from (option, value) if value is not None else (option,)


def _is_meant(written: str, number: int, name: str) -> bool:
    first, dash, last = written.partition("-")
    if first.isdecimal() and (last.isdecimal() or not dash):
        return int(first) <= number <= int(last or first)
    return written in {name, name.partition("@")[0]}


def _options(words: list[str]) -> tuple[list[str], dict[str, str], list[str]]:
    """Take a command line apart: names, the files, and what is for the workers."""
    names = []
    while words and not words[0].startswith("-"):
        names.append(words.pop(0))
    files = {"--pidfile": PID_FILE, "--logfile": LOG_FILE}
    rest = []
    while words:
        word = words.pop(0)
        name, equals, value = word.partition("=")
        name = {"-f": "--logfile"}.get(name, name)
        if name in files:
            files[name] = value if equals else words.pop(0)
        elif word != "--":
            rest.append(word)
    return names, files, rest


def _nodes(words: tuple[str, ...]) -> list[Node]:
    names, files, rest = _options(list(words))
    if len(names) == 1 and names[0].isdecimal():
        names = [f"celery{number}" for number in range(1, int(names[0]) + 1)]
    if not names:
        raise BadConfiguration(
            "give either a list of worker names or the number of workers, for example: leveret "
            "multi start w1 w2 -A proj"
        )
    for option, value in (("-A", before_command("app")), ("-b", before_command("broker"))):
        if value:
            rest = [option, value, *rest]
    nodes = []
    for number, name in enumerate(names, 1):
        full = worker_name(name)
        pid_file, log_file = (worker_file(pattern, full) for pattern in files.values())
        assert pid_file is not None
        command = [sys.executable, "-m", "leveret.cli.main", "worker", "-n", full]
        command += [f"--pidfile={pid_file}", f"--logfile={log_file}"]
        command += _of_some(rest, number, full)
        nodes.append(Node(full, pid_file, command))
    return nodes


def _signal_in(words: tuple[str, ...]) -> signal.Signals:
    """Return the signal that stands among the options, as for `kill`; else SIGTERM.

    Example:
        >>> _signal_in(("w1", "-9")).name, _signal_in(("w1", "-HUP")).name, _signal_in(("w1",)).name
        ('SIGKILL', 'SIGHUP', 'SIGTERM')
    """
    known = {f"-{one.value}": one for one in signal.Signals}
    known |= {f"-{one.name.removeprefix('SIG')}": one for one in signal.Signals}
    return next((known[word] for word in words if word in known), signal.SIGTERM)


class _Action(click.Choice):  # type: ignore[type-arg]  # generic only since click 8.2
    """What is to be done, by today's word or an old one."""

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return str(super().convert(OLD_ACTIONS.get(value, value), param, ctx))


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.argument("action", type=_Action(ACTIONS))
@click.argument("words", metavar="NAME… [OPTIONS OF THE WORKERS]", nargs=-1, type=click.UNPROCESSED)
def multi(action: str, words: tuple[str, ...]) -> None:
    """Start, restart or stop several workers in the background.

    Their files are NAME.pid and NAME.log in this folder, unless you set --pidfile and --logfile.
    `stop` returns at once, and `stopwait` when the running tasks have ended. To send another
    signal, use for example -9 or -HUP.

    \b
    Examples:
      leveret multi start w1 w2 -A proj -l info
      leveret multi restart w1 -A proj --pidfile=run/%n.pid --logfile=log/%n%I.log
      leveret multi start 3 -A proj -c:1-2 10 -Q:celery3 feeds
      leveret multi stopwait w1 w2
    """  # noqa: D301 - click's mark for lines that are kept as they are
    nodes = _nodes(words)
    if action == "names":
        click.echo("\n".join(node.name for node in nodes))
    elif action == "show":
        click.echo("\n".join(" ".join(node.command) for node in nodes))
    else:
        if action != "start":
            by = _signal_in(words) if action in {"stop", "stopwait"} else signal.SIGTERM
            _stop(nodes, signal.SIGKILL if action == "kill" else by)
        if action in {"restart", "stopwait"}:
            _wait_gone(nodes)
        if action in {"start", "restart"}:
            _start(nodes)


def _start(nodes: list[Node]) -> None:
    click.echo("> Starting nodes...")
    failed = []
    for node in nodes:
        if node.pid is not None:
            click.echo(f"\t> {node.name}: is already running as process {node.pid}")
            continue
        command = [*node.command, "--detach"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - ourselves
        if done.returncode:
            failed.append(f"{node.name}: {done.stderr.strip().removeprefix('leveret: ')}")
        click.echo(f"\t> {node.name}: {'FAILED' if done.returncode else 'OK'}")
    if failed:
        raise NotDone("\n".join(failed))


def _stop(nodes: list[Node], number: signal.Signals) -> None:
    click.echo("> Stopping nodes...")
    for node in nodes:
        pid = node.pid
        if pid is None:
            node.pid_file.unlink(missing_ok=True)
            click.echo(f"\t> {node.name}: not running")
        else:
            os.kill(pid, number)
            click.echo(f"\t> {node.name}: {number.name} -> {pid}")


def _wait_gone(nodes: list[Node]) -> None:
    waiting = [node for node in nodes if node.pid is not None]
    while waiting:
        time.sleep(0.1)
        for node in [node for node in waiting if node.pid is None]:
            waiting.remove(node)
            click.echo(f"\t> {node.name}: has stopped")
