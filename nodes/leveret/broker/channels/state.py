"""What a channel is made of: on this its operations work, while it takes nothing else."""

from __future__ import annotations

from leveret.broker.clients.counters import ChannelCounts
from leveret.broker.publishing.numbering import Numbering

from .consuming import Consuming
from .entries import ConsumerEntry
from .publishing import Publishing
from .seams import Connection
from .settling import Settling
from .transaction import Transaction


class ChannelState:
    """See the module."""

    def __init__(
        self,
        number: int,
        epoch: int,
        connection: Connection,
        *,
        numbering: Numbering | None = None,
    ) -> None:
        self.number = number
        self.epoch = epoch
        """Tells this opening of the number from earlier ones, for what comes late."""
        self.connection = connection
        self.services = connection.services
        self.vhost = connection.session.vhost
        self.is_closed = False
        self.last_queue = ""
        """The queue declared last: what an empty name means."""
        self.prefetch = 0
        """For consumers to come."""
        self.consumers: dict[str, ConsumerEntry] = {}
        """By tag."""
        self.transaction = Transaction()
        self.counts = ChannelCounts()
        self.settling = Settling(
            connection, number, self.consumers, self.transaction, counts=self.counts
        )
        self.consuming = Consuming(
            connection, number, self.consumers, self.settling, counts=self.counts
        )
        self.publishing = Publishing(
            connection,
            number,
            epoch,
            numbering=numbering,
            consuming=self.consuming,
            transaction=self.transaction,
            counts=self.counts,
        )
