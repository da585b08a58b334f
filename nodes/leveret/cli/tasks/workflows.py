"""`leveret check-workflows`, which replays open workflow runs against the local code.

The replay executes no steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

import click
import msgspec

from leveret.cli.blocking_client import call_node_blocking
from leveret.cli.ctl.options import credential_options
from leveret.cli.ctl.remote import RemoteNode
from leveret.cli.exits import NodeUnreachable, VerificationFailed
from leveret.cli.node_discovery import find_node
from leveret.cli.output import echo_escaped
from leveret.cli.tasks.app import translate_project_errors, with_app
from leveret.client.address import parse_url
from leveret.management.operations.operation import Operation
from leveret.management.operations.workflows.lookup import read_history
from leveret.management.operations.workflows.runs import OPEN_STATE, list_runs
from leveret.node.escaping import escape_invisible
from leveret.node.plurals import agree
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import Record
from leveret.tasks import App

OperationCaller = Callable[..., Any]
"""A function that calls a management operation on a node, over HTTP or the control socket."""
PROBLEMS_SHOWN_MAX: Final = 20


@click.command("check-workflows")
@with_app
@click.option(
    "--url",
    metavar="URL",
    envvar="LEVERET_MANAGEMENT_URL",
    help="The HTTP API of a node, such as http://user:password@host:15672.",
)
@credential_options
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="The data folder of a node on this machine.",
)
def check_workflows(app: App, url: str | None, data_dir: Path | None) -> None:
    """Check that the app's workflows can continue all open runs, before you deploy them.

    The command replays the history of each run, does no step, and changes nothing. It ends with
    exit code 1 if a run would be paused. Without --url and --data-dir, it finds a node as
    `leveret ctl` does.
    """
    with translate_project_errors():
        app.import_modules()
        vhost = parse_url(app.broker_urls()[0]).login.vhost
    call = _http_caller(url.strip()) if url else _socket_caller(data_dir)
    checked = 0
    broken = 0
    changed = 0
    unknown = set[str]()
    for run in call(list_runs, vhost=vhost, state=OPEN_STATE, count=0):
        workflow = app.workflows.get(run.workflow)
        if workflow is None:
            unknown.add(run.workflow)
            continue
        problem, warnings = workflow.check_history(
            History(_read_history_records(call, vhost, run.workflow, run.run)), run.run
        )
        if warnings:
            changed += 1
        if warnings and changed <= PROBLEMS_SHOWN_MAX:
            echo_escaped(escape_invisible(f"{run.workflow} {run.run}: warning: {warnings[0]}"))
        checked += 1
        if problem is not None:
            broken += 1
        if problem is not None and broken <= PROBLEMS_SHOWN_MAX:
            echo_escaped(escape_invisible(f"{run.workflow} {run.run}: {problem.splitlines()[0]}"))
    for name in sorted(unknown):
        echo_escaped(
            escape_invisible(f"{name} has open runs, but this app has no workflow with that name")
        )
    if changed:
        echo_escaped(
            f"{changed} of the open runs {agree(changed, 'has', 'have')} steps that were "
            "recorded with other arguments."
        )
    if broken:
        raise VerificationFailed(
            f"your new code is incompatible with {broken} of the {checked} unfinished workflow "
            "runs, so deploying it would pause them. Follow the advice above, or use "
            "flow.version() to keep the old code for these runs"
        )
    echo_escaped(f"This code can continue all open runs: {checked} checked.")


def _read_history_records(
    call: OperationCaller, vhost: str, workflow: str, run_id: str
) -> Iterator[Record]:
    first = 1
    while page := call(read_history, vhost=vhost, workflow=workflow, run=run_id, first=first):
        yield from (stored.to_record() for stored in page)
        first = page[-1].sequence + 1


def _socket_caller(data_dir: Path | None) -> OperationCaller:
    folder = find_node(data_dir, name=None, accepts_any_member=True)
    return lambda operation, **arguments: call_node_blocking(
        folder, operation.name, operation.reply, **arguments
    )


def _http_caller(url: str) -> OperationCaller:
    flags = click.get_current_context().meta
    # The CA in the variable of `ctl` may be meant for another cluster.
    node = RemoteNode(url, flags, uses_proxy=True, keeps_system_cas=True, default_password="guest")  # noqa: S106
    return partial(_call_over_http, node)


def _call_over_http(
    node: RemoteNode, operation: Operation[..., Any], **arguments: object
) -> object:
    endpoint = operation.variants[0].http[0].removeprefix("GET /api/")
    path = endpoint.format_map({name: quote(str(one), safe="") for name, one in arguments.items()})
    query = urlencode(
        {name: one for name, one in arguments.items() if f"{{{name}}}" not in endpoint}
    )
    try:
        return msgspec.json.decode(node.request("GET", f"{path}?{query}"), type=operation.reply)
    except msgspec.DecodeError as error:
        raise NodeUnreachable(f"the server at --url is not a Leveret node: {error}") from None
