"""An outbox for Django: a task is sent if, and only if, the transaction commits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache, partial
from typing import Any

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from leveret.tasks.calls.outbox import (
    OutboxRelay,
    deserialize_call,
    send_stored_call,
    serialize_call,
)
from leveret.tasks.signature import Signature, SignatureApp


def is_installed() -> bool:
    """Return whether the outbox's Django app is installed."""
    return bool(apps.is_installed("leveret.tasks.django"))


def send_on_commit(
    app: SignatureApp,
    task: Signature,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    *,
    using: str | None = None,
    **options: Any,
) -> Any:
    """Send a signature after the current transaction commits, and return its result.

    using: the database of the transaction.
    """
    from .models import OutboxCall  # noqa: PLC0415 - when Django is ready

    using = using or DEFAULT_DB_ALIAS
    result, text = serialize_call(app, task, args, kwargs, options)
    OutboxCall.objects.using(using).create(call=text)
    transaction.on_commit(get_relay(app, using).wake, using=using)
    return result


def find_pending_call(
    app: SignatureApp, task_id: str, using: str = DEFAULT_DB_ALIAS
) -> Signature | None:
    """Return the call with this task ID, if it is still in the outbox."""
    from .models import OutboxCall  # noqa: PLC0415 - when Django is ready

    for row in OutboxCall.objects.using(using).filter(call__contains=task_id):
        call = deserialize_call(row.call, app)
        if call.id == task_id:
            return call
    return None


@cache
def get_relay(app: SignatureApp, using: str) -> OutboxRelay:
    """Return the relay that sends the calls stored in the database `using`."""
    return OutboxRelay(partial(send_one, app, using))


def send_one(app: SignatureApp, using: str = DEFAULT_DB_ALIAS) -> bool:
    """Send the oldest pending call. Return False if there is none.

    Raises:
        OperationalError: the broker didn't confirm the call.
    """
    from .models import OutboxCall  # noqa: PLC0415 - when Django is ready

    pending_rows = OutboxCall.objects.using(using).filter(error=None)
    if connections[using].features.has_select_for_update_skip_locked:
        pending_rows = pending_rows.select_for_update(skip_locked=True)
    with transaction.atomic(using=using):
        row = pending_rows.first()
        if row is None:
            return False
        # Deleting the row claims it, even in databases without row locks.
        if OutboxCall.objects.using(using).filter(pk=row.pk).delete()[0]:
            row.error = send_stored_call(app, row.call)
            if row.error is not None:
                row.save(using=using, force_insert=True)
    return True
