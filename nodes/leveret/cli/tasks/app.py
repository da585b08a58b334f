"""What the commands about tasks share: the app, names of workers, files of theirs."""

from __future__ import annotations

import logging
import os
import re
import socket
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import NoReturn, TypeVar

import click

from leveret.cli.exits import BadConfiguration, Failure, InternalFailure, NodeUnreachable, NotDone
from leveret.client import ChannelClosed, ClientError, Misuse
from leveret.node.logs import set_up_logging
from leveret.tasks import App, install_as_celery, signals
from leveret.tasks.app.log import ChosenFormatter
from leveret.tasks.exceptions import CeleryError, OperationalError
from leveret.tasks.finding import find_app
from leveret.tasks.utils.log import task_logger

F = TypeVar("F", bound=Callable[..., object])

log = logging.getLogger("leveret.tasks")

_OURS = re.compile(r"^<frozen |/importlib/|/leveret/(cli|tasks)/")
"""Files whose part of a stack says nothing about the project."""


def names_in(written: str | None) -> list[str]:
    """Return names that stand in one option, with commas between and perhaps spaces.

    Example:
        >>> names_in(" feeds, celery ,")
        ['feeds', 'celery']
    """
    return [one.strip() for one in (written or "").split(",") if one.strip()]


AS_CELERY = "leveret.as_celery"
"""Where a command's context notes `--as-celery`: to read a command line changes nothing yet."""
LEVELS = {"warn": "warning", "critical": "error", "fatal": "error"}


def app_option(command: F) -> F:
    """Add `-A`, and `-b` for another broker than the app's."""
    command = click.option("-b", "--broker", metavar="URL", help="Another broker than the app's.")(
        command
    )
    command = click.option(
        "--as-celery",
        is_flag=True,
        expose_value=False,
        callback=lambda context, _option, wanted: context.meta.update({AS_CELERY: wanted}),
        help="Run a Celery project unchanged: `import celery` imports Leveret.",
    )(command)
    return click.option(
        "-A",
        "--app",
        "app_name",
        metavar="MODULE",
        help="Where the app is: proj, proj.celery or proj:app [default: $CELERY_APP].",
    )(command)


def before_command(name: str) -> str | None:
    """Return an option that stands before the command, as in `leveret -A proj worker`."""
    found: str | None = click.get_current_context().find_root().params.get(name)
    return found


def app_of(app_name: str | None, broker: str | None = None) -> App:
    """Return the app that the options name, before the command or behind it.

    Raises:
        BadConfiguration: there is none.
    """
    app_name = (app_name or before_command("app") or "").strip() or None
    broker = broker or before_command("broker")
    bound = click.get_current_context().find_object(App)
    if click.get_current_context().meta.get(AS_CELERY):
        install_as_celery()
    with of_the_project():
        app = find_app(app_name) if bound is None or app_name else bound
        if broker:
            app.conf.broker_url = broker
    return app


def with_app(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `app_option`, and give the command the app that they name."""

    @app_option
    @wraps(command)
    def run(app_name: str | None, broker: str | None, **options: object) -> None:
        command(app_of(app_name, broker), **options)

    return run


@contextmanager
def of_the_project() -> Iterator[None]:
    """Tell what is wrong in the project's own modules, without our part of the stack."""
    try:
        yield
    except CeleryError as error:
        raise BadConfiguration(str(error)) from error
    except Exception as error:
        told = traceback.TracebackException.from_exception(error)
        frames = [frame for frame in told.stack if not _OURS.search(frame.filename)]
        told.stack = traceback.StackSummary.from_list(frames)
        text = "".join(told.format(chain=False)).rstrip()
        raise BadConfiguration(f"the project cannot be imported\n{text}") from error


@contextmanager
def in_words() -> Iterator[None]:
    """Turn what ends a command about tasks into a text that says what to do."""
    try:
        yield
    except (click.ClickException, BrokenPipeError):
        raise
    except BaseExceptionGroup as group:
        # A handler of the program's own does not want the start, `| head` has read enough, or
        # Ctrl-C came before somebody listened for it.
        wanted = (SystemExit, BrokenPipeError, KeyboardInterrupt)
        exits: BaseException | None = group.subgroup(wanted)
        while isinstance(exits, BaseExceptionGroup):
            exits = exits.exceptions[0]
        if exits is not None:
            raise exits from None
        _tell(group)
    except Exception as error:  # noqa: BLE001 - it is told
        _tell(error)


def _tell(error: BaseException) -> NoReturn:
    failure = _failure_of(error)
    if failure is None:
        log.critical(
            "the command failed because of an error in Leveret; please report the stack trace",
            exc_info=error,
        )
        failure = InternalFailure(
            "the command failed because of an error in Leveret; please report the stack trace in "
            "the log above"
        )
    raise failure from error


def _failure_of(error: BaseException) -> Failure | None:
    """Why a command ended, in words; None for what is a bug."""
    if isinstance(error, BaseExceptionGroup):
        return next((found for one in error.exceptions if (found := _failure_of(one))), None)
    if isinstance(error, ImportError):  # of a class that a setting or an option names
        return BadConfiguration(str(error))
    cause = error.__cause__ if isinstance(error, OperationalError) else error
    if isinstance(cause, ChannelClosed | Misuse):
        return NotDone(str(error))  # the broker is there, and says why not
    if isinstance(error, OperationalError | ClientError):
        return NodeUnreachable(
            f"{error}\nCheck that the broker is running, and that its URL is correct: it is "
            "`broker` of the app, or the option -b"
        )
    return NotDone(str(error)) if isinstance(error, CeleryError) else None


def worker_name(written: str | None) -> str:
    """Return the full name of a worker: `%h` is the host, `%n` the name, `%d` its domain."""
    host = socket.gethostname()
    name, _, domain = host.partition(".")
    written = written or "celery@%h"
    for sign, value in (("%h", host), ("%n", name), ("%d", domain)):
        written = written.replace(sign, value)
    return written if "@" in written else f"{written}@{host}"


def worker_file(pattern: str | None, worker: str) -> Path | None:
    """Return a file of a worker: `%n` is its name, `%h` its host, `%p` both; `%I` is nothing."""
    if pattern is None:
        return None
    name, _, host = worker.partition("@")
    for sign, value in (("%n", name), ("%h", host), ("%p", worker), ("%I", ""), ("%i", "0")):
        pattern = pattern.replace(sign, value)
    if "%l" in pattern:
        click.echo(
            "%l has no meaning in the name of a log file; did you mean %I, the number of a "
            "process?",
            err=True,
        )
        pattern = pattern.replace("%l", "")
    path = Path(pattern)
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def log_to(level: str, file: Path | None, app: App | None = None) -> None:
    """Set up the log of a worker: a file, or standard error; unless the program does."""
    wanted = level.strip().lower()
    wanted = LEVELS.get(wanted, wanted)
    if wanted not in {"debug", "info", "warning", "error"}:
        raise BadConfiguration(f"-l must be debug, info, warning or error, not {level!r}")
    stream = file.open("a", buffering=1) if file is not None else None
    said = {
        "loglevel": getattr(logging, wanted.upper()),
        "logfile": str(file) if file is not None else None,
        "format": None,
        "colorize": False,
    }
    if not signals.setup_logging.send(**said):
        set_up_logging(wanted, stream=stream)
        if app is not None:
            handler = logging.getLogger().handlers[0]
            with of_the_project():  # this reads its configuration
                if app.conf.worker_log_format or app.conf.worker_task_log_format:
                    ours = handler.formatter or logging.Formatter()
                    handler.setFormatter(ChosenFormatter(app.conf, ours))
        logging.getLogger("asyncio").setLevel(logging.WARNING)
        signals.after_setup_logger.send(logger=logging.getLogger(), **said)
        signals.after_setup_task_logger.send(logger=task_logger, **said)
    if stream is not None:
        # What tasks print belongs there, too.
        os.dup2(stream.fileno(), sys.stdout.fileno())
        os.dup2(stream.fileno(), sys.stderr.fileno())
