"""Commands that ask workers, or tell them what to do; they work with workers of Celery, too."""

from __future__ import annotations

import difflib
import json
import signal
from collections.abc import Callable
from typing import Any, TypeVar

import click

from leveret.cli.exits import BadConfiguration, NotDone
from leveret.cli.say import say
from leveret.cli.tasks.app import app_of, app_option, in_words, names_in, with_app
from leveret.tasks import App
from leveret.tasks.routing import Queues
from leveret.tasks.worker.control import VERBS

T = TypeVar("T")

NOBODY = 69
"""Exit code when no worker answers, as Celery's."""
ASKING = frozenset(
    [
        "ping",
        "active",
        "reserved",
        "scheduled",
        "query_task",
        "revoked",
        "registered",
        "active_queues",
        "stats",
        "conf",
        "clock",
        "report",
    ]
)
ARGUMENTS: dict[str, tuple[str, ...]] = {
    "revoke": ("task_id",),
    "terminate": ("signal", "task_id"),
    "revoke_by_stamped_headers": ("name=value",),
    "rate_limit": ("task_name", "rate_limit"),
    "time_limit": ("task_name", "soft", "hard"),
    "add_consumer": ("queue", "exchange", "exchange_type", "routing_key"),
    "cancel_consumer": ("queue",),
    "autoscale": ("max", "min"),
    "pool_grow": ("n",),
    "pool_shrink": ("n",),
    "query_task": ("ids",),
    "registered": ("attribute",),
    "conf": ("with_defaults",),
}
"""What stands behind a command on the command line, in Celery's order; the first one is needed."""
WITHOUT = frozenset(["pool_grow", "pool_shrink", "registered", "conf"])
"""Commands that need none of them."""
SEVERAL = {
    "query_task": "ids",
    "registered": "taskinfoitems",
    "revoke": "task_id",
    "revoke_by_stamped_headers": "headers",
    "terminate": "task_id",
}
"""Commands with as many arguments as one likes, and what workers call them."""
LIKENESS = 0.8
"""How like a command a word is that must be a slip; others may be known to the workers alone."""


class NoWorkers(NotDone):
    """No worker answered in time."""

    exit_code = NOBODY


def _options(command: Callable[..., None]) -> Callable[..., None]:
    command = click.option("-j", "--json", "as_json", is_flag=True, help="Print JSON.")(command)
    command = click.option("-d", "--destination", metavar="A,B", help="Ask only these workers.")(
        command
    )
    return click.option(
        "-t", "--timeout", default=1.0, help="How many seconds to wait for answers [1]."
    )(command)


list_option = click.option("--list", "lists", is_flag=True, help="List the commands.")


def _ask(
    verb: str,
    words: tuple[str, ...],
    *,
    app_name: str | None,
    broker: str | None,
    destination: str | None,
    timeout: float,
    as_json: bool,
) -> None:
    """Have workers do something, and show their answers. The options are those of the commands."""
    app = app_of(app_name, broker)
    near = difflib.get_close_matches(verb, VERBS, 1, LIKENESS)
    if near and verb not in VERBS:
        raise BadConfiguration(f"there is no command {verb!r}: did you mean {near[0]!r}?")
    names = ARGUMENTS.get(verb, ())
    usage = " ".join([verb, *map(str.upper, names)])
    if len(words) > len(names) and verb not in SEVERAL:
        raise BadConfiguration(f"too many arguments; the usage is: {usage}")
    if names and not words and verb not in WITHOUT:
        raise BadConfiguration(f"an argument is missing; the usage is: {usage}")
    said: dict[str, Any] = dict(zip(names, words, strict=False))
    if verb in SEVERAL:
        said = {SEVERAL[verb]: words}
    if verb == "conf" and words:
        said["with_defaults"] = words[0].lower() not in {"false", "no", "0"}
    for name in ("n", "hard", "soft"):
        if name in said:
            try:
                said[name] = float(said[name]) if name != "n" else int(said[name])
            except ValueError:
                raise BadConfiguration(
                    f"the argument {name.upper()} must be a number, not {said[name]!r}. The usage "
                    f"is: {usage}"
                ) from None
    with in_words():
        if verb == "revoke_by_stamped_headers":
            answers = app.control.revoke_by_stamped_headers(
                words,
                names_in(destination) or None,
                reply=True,
                timeout=timeout,
            )
        elif verb in {"revoke", "terminate"}:
            by, ids = _signal_of(words) if verb == "terminate" else ("SIGTERM", words)
            answers = app.control.revoke(
                ids,
                names_in(destination) or None,
                terminate=verb == "terminate",
                signal=by,
                reply=True,
                timeout=timeout,
            )
        else:
            answers = app.control.broadcast(
                verb,
                said,
                destination=names_in(destination) or None,
                reply=verb != "shutdown",
                timeout=timeout,
            )
    if verb != "shutdown":
        _show({name: value for one in answers for name, value in one.items()}, as_json=as_json)


def _signal_of(words: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
    """Return the signal that Celery wants before the ids of tasks, and the ids.

    Example:
        >>> _signal_of(("kill", "7")), _signal_of(("7",))
        (('SIGKILL', ('7',)), ('SIGTERM', ('7',)))
    """
    name = f"SIG{words[0].strip().upper().removeprefix('SIG')}"
    if name not in signal.Signals.__members__:
        return "SIGTERM", words
    if not words[1:]:
        raise BadConfiguration("the ID of the task is missing: write `terminate SIGNAL TASK_ID`")
    return name, words[1:]


def _show(answers: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps(answers, indent=2, default=str))
        return
    if not answers:
        raise NoWorkers(
            "no worker answered: check that one is running on the same broker, or wait longer"
            " with -t"
        )
    for name, value in sorted(answers.items()):
        text = value.get("ok", value.get("error")) if isinstance(value, dict) else None
        if text is None:
            rows = value if isinstance(value, list) else [value]
            text = "\n".join(
                f"    * {one if isinstance(one, str) else json.dumps(one, default=str)}"
                for one in rows
            )
            say(f"->  {name}:\n{text or '    - empty -'}")
        else:
            say(f"->  {name}: {'OK' if text == 'pong' else text}")
    click.echo(f"\n{len(answers)} nodes online.")


def _listing(verbs: list[str]) -> str:
    rows = [
        f"  {name} {' '.join(ARGUMENTS.get(name, ())).upper()}".ljust(44)
        + (VERBS[name].__doc__ or "")
        for name in verbs
    ]
    return "\n".join(rows)


@click.command()
@app_option
@click.argument("verb", metavar="COMMAND", required=False)
@click.argument("words", metavar="…", nargs=-1)
@list_option
@_options
def inspect(
    verb: str | None,
    words: tuple[str, ...],
    *,
    lists: bool,
    **options: Any,  # noqa: ANN401 - `_ask` names them
) -> None:
    """Ask workers about their state. Without a command, list the commands."""
    if verb is None or lists:
        click.echo(_listing(sorted(ASKING)))
    elif verb in VERBS and verb not in ASKING:
        raise BadConfiguration(
            f"{verb!r} is a control command, not an inspect command; use `leveret control {verb}`"
        )
    else:
        _ask(verb, words, **options)


@click.command("control")
@app_option
@click.argument("verb", metavar="COMMAND", required=False)
@click.argument("words", metavar="…", nargs=-1)
@list_option
@_options
def control_command(
    verb: str | None,
    words: tuple[str, ...],
    *,
    lists: bool,
    **options: Any,  # noqa: ANN401
) -> None:
    """Change what workers do. Without a command, list the commands."""
    if verb is None or lists:
        click.echo(_listing(sorted(set(VERBS) - ASKING - {"hello"})))
    else:
        _ask(verb, words, **options)


@click.command("status")
@app_option
@_options
def status_command(**options: Any) -> None:  # noqa: ANN401
    """Show which workers are online."""
    _ask("ping", (), **options)


def _json(text: str | None, kind: type[T], option: str) -> T:
    if text is None:
        return kind()
    try:
        value = json.loads(text.removeprefix("\ufeff"))
    except ValueError as error:
        raise BadConfiguration(f"{option} must be JSON, such as '[2, 2]': {error}") from error
    if not isinstance(value, kind):
        json_type = "array" if kind is list else "object"
        raise BadConfiguration(f"{option} must be a JSON {json_type}")
    return value


@click.command()
@with_app
@click.argument("name")
@click.option(
    "-a", "--args", "arguments", metavar="JSON", help="Positional arguments, such as '[2, 2]'."
)
@click.option(
    "-k", "--kwargs", "named", metavar="JSON", help="Keyword arguments, such as '{\"x\": 2}'."
)
@click.option("--countdown", type=float, metavar="S", help="Run the task after this many seconds.")
@click.option("--eta", metavar="TIME", help="Run the task at this time, such as 2030-01-01T12:00.")
@click.option(
    "--expires",
    metavar="S|TIME",
    help="Don't run the task after this many seconds, or after this time.",
)
@click.option("--queue", metavar="NAME")
@click.option("--exchange", metavar="NAME")
@click.option("--routing-key", metavar="KEY")
@click.option("--priority", type=int, metavar="N")
@click.option("--serializer", metavar="NAME")
@click.option("--wait", is_flag=True, help="Wait for the result, and print it.")
def call(
    app: App,
    name: str,
    arguments: str | None,
    named: str | None,
    eta: str | None,
    expires: str | None,
    *,
    wait: bool,
    **options: object,
) -> None:
    """Call a task by its name, and print its ID."""
    from datetime import datetime  # noqa: PLC0415 - here alone

    args, kwargs = _json(arguments, list, "--args"), _json(named, dict, "--kwargs")
    for option, said in (("eta", eta), ("expires", expires)):
        try:
            if said is not None and option == "expires" and said.replace(".", "", 1).isdecimal():
                options[option] = float(said)
            elif said is not None:
                options[option] = datetime.fromisoformat(said)
        except ValueError as error:
            raise BadConfiguration(f"--{option}: {error}") from error
    with in_words():
        try:
            result = app.send_task(name, args, kwargs, **options)
        except (TypeError, ValueError) as error:
            raise BadConfiguration(str(error)) from error
        click.echo(result.id)
        if wait:
            value = result.get(propagate=False)
            if isinstance(value, BaseException):
                raise NotDone(f"the task failed: {type(value).__name__}: {value}")
            click.echo(json.dumps(value, default=str))


@click.command()
@with_app
@click.argument("task_id")
@click.option("-t", "--task", hidden=True)
@click.option("--traceback", is_flag=True, help="Show the stack trace if the task failed.")
@click.option("--wait", is_flag=True, help="Wait until the task has ended.")
def result(
    app: App,
    task_id: str,
    *,
    traceback: bool,
    wait: bool,
    **_: object,
) -> None:
    """Show the states of a task, and its result, until `result_expires`."""
    with in_words():
        found = app.AsyncResult(task_id)
        if wait:
            found.get(propagate=False)
        if not found.exists():
            raise NotDone(
                f"nothing is known about task {task_id}: either the task is still waiting, or its "
                "result has expired (result_expires), or it never existed"
            )
        for state, at in found.history:
            say(f"{at.astimezone():%Y-%m-%d %H:%M:%S}  {state}")
        say(repr(found.result) if found.failed() else json.dumps(found.result, default=str))
        if traceback and found.traceback:
            say(found.traceback)


@click.command()
@with_app
@click.option("-f", "--force", is_flag=True, help="Do not ask for confirmation.")
@click.option("-Q", "--queues", metavar="A,B", help="Only these queues.")
@click.option("-X", "--exclude-queues", metavar="A,B", help="All queues except these.")
def purge(
    app: App,
    queues: str | None,
    exclude_queues: str | None,
    *,
    force: bool,
) -> None:
    """Delete all waiting tasks."""
    if queues:
        app.routes.queues = Queues({name: app.routes.queue(name) for name in names_in(queues)})
    for name in names_in(exclude_queues):
        app.routes.queues.pop(name, None)
    names = ", ".join(app.routes.queues)
    if not force:
        click.confirm(f"Delete all messages of {names}? This cannot be undone", abort=True)
    with in_words():
        count = app.control.purge()
    click.echo(f"Purged {count} messages from {len(app.routes.queues)} known task queues.")


@click.command()
@with_app
def report(app: App) -> None:
    """Print versions and settings for a bug report, without secrets."""
    say(app.bugreport())
