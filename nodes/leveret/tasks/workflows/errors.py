"""The exceptions of workflows."""

from __future__ import annotations

from traceback import format_exception

from leveret.histories.records import split
from leveret.tasks.exceptions import CeleryError, WorkerLostError


class Cancelled(Exception):
    """The run was cancelled, or another branch of the nursery has failed. Raised once a branch."""


class Mismatch(CeleryError):
    """The code doesn't fit the run's history, so the run is paused."""


class NoAnswer(CeleryError):
    """The run can't answer a query or an update. The message says why."""


class UnknownRun(CeleryError, LookupError):
    """There is no such run, or its history has expired."""

    @classmethod
    def named(cls, run: str) -> UnknownRun:
        """Return the error for the queue `run`, which doesn't exist."""
        workflow, id_ = split(run)
        return cls(f"workflow {workflow} has no run {id_}, or this run has expired")


def reason_of(error: BaseException) -> str:
    """Say why code can't continue a run. An unexpected error comes with its stack."""
    if isinstance(error, Mismatch | WorkerLostError):
        return str(error)
    return f"{error!r}\n{''.join(format_exception(error))}"
