"""Serves `app.timetable` with the operations that `leveret ctl` and the HTTP API use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.extensions.periodic_tasks import ManagePeriodicTask, PeriodicTaskReply
from leveret.node.operations.encoding import encode_json
from leveret.node.operations.errors import OperationError
from leveret.node.operations.table import OperationTable, Principal, requests_from

if TYPE_CHECKING:
    from leveret.broker.clients.session import Session

_IMPLICIT_TAGS: Final = frozenset({"management"})
"""A program's user needs no tag. Only its permissions restrict it."""


async def serve_periodic_tasks(
    operations: OperationTable, session: Session, request: ManagePeriodicTask
) -> PeriodicTaskReply:
    """Run the request's operation as the session's user."""
    principal = Principal(session.user, _IMPLICIT_TAGS, outside_user=session.outside_user)
    arguments = {"vhost": session.vhost, "app": request.app, "name": request.name}
    if request.action == "pause":
        arguments["reason"] = request.reason
    elif request.action == "run":
        arguments["id"] = request.id
    try:
        with requests_from(session.origin):
            reply = await operations.invoke(principal, f"{request.action}_periodic_task", arguments)
    except OperationError as error:
        text = ". ".join(filter(None, (error.text, error.remedy[:1].upper() + error.remedy[1:])))
        return PeriodicTaskReply(error_kind=error.kind, error=text)
    return PeriodicTaskReply(encode_json(reply))
