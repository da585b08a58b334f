"""Helpers for the task commands: loading the app, worker names, log and PID files."""

from __future__ import annotations

import logging
import re
import socket
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import NoReturn, TypeVar

import click

from leveret.cli.exits import (
    BadConfiguration,
    CommandError,
    InternalFailure,
    NodeUnreachable,
    OperationFailed,
)
from leveret.client import ChannelClosed, ClientError, Misuse
from leveret.tasks import App, install_as_celery
from leveret.tasks.app.loader import find_app
from leveret.tasks.exceptions import CeleryError, OperationalError
from leveret.tasks.utils.nodenames import default_nodename

F = TypeVar("F", bound=Callable[..., object])

log = logging.getLogger("leveret.tasks")

_INTERNAL_FILES = re.compile(r"^<frozen |/importlib/|/leveret/(cli|tasks)/")
"""Matches the paths of Leveret's and importlib's files, whose frames are hidden in tracebacks."""


def split_names(text: str | None) -> list[str]:
    """Split a comma-separated option value, ignoring spaces and empty items.

    Example:
        >>> split_names(" feeds, celery ,")
        ['feeds', 'celery']
    """
    return [one.strip() for one in (text or "").split(",") if one.strip()]


AS_CELERY_KEY = "leveret.as_celery"
"""The click context key for `--as-celery`, which takes effect only when the app is loaded."""


def app_option(command: F) -> F:
    """Add the `-A`, `-b` and `--as-celery` options to a command."""
    command = click.option("-b", "--broker", metavar="URL", help="Another broker than the app's.")(
        command
    )
    command = click.option(
        "--as-celery",
        is_flag=True,
        expose_value=False,
        callback=lambda context, _option, wanted: context.meta.update({AS_CELERY_KEY: wanted}),
        help="Run a Celery project unchanged: `import celery` imports Leveret.",
    )(command)
    return click.option(
        "-A",
        "--app",
        "app_name",
        metavar="MODULE",
        help="Where the app is: proj, proj.celery or proj:app [default: $CELERY_APP].",
    )(command)


def root_option(name: str) -> str | None:
    """Return an option given before the subcommand, as in `leveret -A proj worker`."""
    found: str | None = click.get_current_context().find_root().params.get(name)
    return found


def load_app(app_name: str | None, broker: str | None = None) -> App:
    """Import the app that `-A` names. The option may come before or after the subcommand.

    Raises:
        BadConfiguration: the app can't be found or imported.
    """
    app_name = (app_name or root_option("app") or "").strip() or None
    broker = broker or root_option("broker")
    bound = click.get_current_context().find_object(App)
    if click.get_current_context().meta.get(AS_CELERY_KEY):
        install_as_celery()
    with translate_project_errors():
        app = find_app(app_name) if bound is None or app_name else bound
        if broker:
            app.conf.broker_url = broker
    return app


def with_app(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options `-A`, `-b` and `--as-celery` to a command, and pass it the loaded app."""

    @app_option
    @wraps(command)
    def run(app_name: str | None, broker: str | None, **options: object) -> None:
        command(load_app(app_name, broker), **options)

    return run


@contextmanager
def translate_project_errors() -> Iterator[None]:
    """Convert errors in the user's modules to `BadConfiguration`, hiding our stack frames."""
    try:
        yield
    except CeleryError as error:
        raise BadConfiguration(str(error)) from error
    except Exception as error:
        details = traceback.TracebackException.from_exception(error)
        frames = [frame for frame in details.stack if not _INTERNAL_FILES.search(frame.filename)]
        details.stack = traceback.StackSummary.from_list(frames)
        text = "".join(details.format(chain=False)).rstrip()
        raise BadConfiguration(f"the project cannot be imported\n{text}") from error


@contextmanager
def translate_task_errors() -> Iterator[None]:
    """Convert exceptions from a task command into command errors that say what to do."""
    try:
        yield
    except (click.ClickException, BrokenPipeError):
        raise
    except BaseExceptionGroup as group:
        # Re-raise deliberate exits. They occur if one of the app's signal handlers refuses to
        # start, if `| head` closes the pipe, or if Ctrl-C comes before our handler is installed.
        wanted = (SystemExit, BrokenPipeError, KeyboardInterrupt)
        exits: BaseException | None = group.subgroup(wanted)
        while isinstance(exits, BaseExceptionGroup):
            exits = exits.exceptions[0]
        if exits is not None:
            raise exits from None
        _raise_command_error(group)
    except Exception as error:  # noqa: BLE001 - reported by `_raise_command_error`
        _raise_command_error(error)


def _raise_command_error(error: BaseException) -> NoReturn:
    failure = _to_command_error(error)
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


def _to_command_error(error: BaseException) -> CommandError | None:
    """Convert a known error to a `CommandError`; return None if it is a bug."""
    if isinstance(error, BaseExceptionGroup):
        return next((found for one in error.exceptions if (found := _to_command_error(one))), None)
    if isinstance(error, ImportError):  # a class named in a setting or option is missing
        return BadConfiguration(str(error))
    cause = error.__cause__ if isinstance(error, OperationalError) else error
    if isinstance(cause, ChannelClosed | Misuse):
        return OperationFailed(str(error))  # the broker is reachable, and gave a reason
    if isinstance(error, OperationalError | ClientError):
        return NodeUnreachable(
            f"{error}\nCheck that the broker is running, and that its URL is correct: it is "
            "`broker` of the app, or the option -b"
        )
    return OperationFailed(str(error)) if isinstance(error, CeleryError) else None


def worker_name(text: str | None) -> str:
    """Expand a worker's name: `%h` is the full host name, `%n` its first part, `%d` its domain."""
    host = socket.gethostname()
    name, _, domain = host.partition(".")
    text = text or "celery@%h"
    for sign, value in (("%h", host), ("%n", name), ("%d", domain)):
        text = text.replace(sign, value)
    return default_nodename(text) if "@" in text else f"{text}@{host}"


def expand_worker_path(pattern: str | None, worker: str) -> Path | None:
    """Expand the placeholders in the path of a worker's file, and create the file's folder.

    `%n` is the worker's name, `%h` its host, `%p` both and `%d` the domain. `%I` is removed.
    """
    if pattern is None:
        return None
    name, _, host = worker.partition("@")
    pattern = pattern.replace("%d", host.partition(".")[2])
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
