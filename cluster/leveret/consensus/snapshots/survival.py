"""The last resort: a member goes on alone when the others are lost for good.

No election can show that nobody else decides any more, so an operator must say it. Then each log
gets a configuration that names this node only, in a term of its own, before its group is made. All
that the log holds becomes committed by that. What a majority of the others had and this one had
not is lost: nothing where there were two, as both had to hold what was confirmed.
Of a group that this one has no copy of, all is lost.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from leveret.consensus.entries import seal_configuration
from leveret.consensus.membership import Configuration
from leveret.consensus.snapshots.installs import finish_install
from leveret.storage import Journal, Snapshots
from leveret.transport import NodeId

log = logging.getLogger(__name__)


def go_on_alone(
    journal: Journal,
    snapshots: Snapshots,
    *,
    groups: Iterable[int],
    node: NodeId,
    incarnation: int,
) -> None:
    """Make `node` the only member of these groups; to be called before `Replicas` are made.

    It holds when the journal is durable as far as it is then; a crash before that may leave some
    groups without it, and it is to be done again.
    """
    alone = seal_configuration(Configuration({node: incarnation}))
    for number in groups:
        group_log = journal.log(number)
        snapshot = snapshots.newest(number, log_first_index=group_log.first_index)
        if snapshot is not None:
            finish_install(group_log, snapshot)
        snapshots.stay(number)
        term = group_log.term + 1
        group_log.save_vote(term, node)
        group_log.append(alone, group_log.last_index + 1, term)
    log.warning(
        "this node is now the only member of its cluster. This is expected after you restore a "
        "back-up or run `leveret ctl cluster survive`",
        extra={"node": node},
    )
