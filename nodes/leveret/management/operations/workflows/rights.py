"""Who may see or change a run: a user with that permission for the queue with its history."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from leveret.histories.records import queue_of
from leveret.management.operations.controls import Asker
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.rights import OnQueues


class OnRun(OnQueues):
    """For operations with the arguments `vhost`, `workflow` and `run`.

    Each keyword of `OnQueues` stands for the run's queue here, so that it may need two permissions.
    """

    def check(self, parts: NodeParts, asker: Asker, arguments: Any) -> None:  # noqa: ANN401
        """See `Right`."""
        queues = dict.fromkeys(self._permissions, queue_of(arguments.workflow, arguments.run))
        super().check(parts, asker, SimpleNamespace(vhost=arguments.vhost, **queues))
