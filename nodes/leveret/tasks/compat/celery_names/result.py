"""The names that programs import from `celery.result`."""

from leveret.tasks import states
from leveret.tasks.exceptions import TaskRevokedError, TimeoutError  # noqa: A004
from leveret.tasks.protocol.deadlines import BrokerTimeout
from leveret.tasks.results.base import ResultBase
from leveret.tasks.results.handles import (
    AsyncResult,
    EagerResult,
    GroupResult,
    ResultSet,
    result_from_tuple,
)
from leveret.tasks.results.join_guard import allow_join_result

__all__ = [
    "AsyncResult",
    "BrokerTimeout",
    "EagerResult",
    "GroupResult",
    "ResultBase",
    "ResultSet",
    "TaskRevokedError",
    "TimeoutError",
    "allow_join_result",
    "result_from_tuple",
    "states",
]
