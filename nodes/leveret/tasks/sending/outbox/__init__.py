"""The transactional outbox: tasks are sent only if the database transaction commits.

A call's messages are inserted into a table of the program's database, as part of the transaction.
After the commit, a thread sends them and deletes the row. If the process crashes before sending, a
worker or the next caller does that. If it crashes between the broker's confirm and the deletion,
the call is sent again. The row has the sequence numbers of its messages, so Leveret drops that
copy.

`leveret.tasks.sqlalchemy` and `leveret.tasks.django` share this code.
"""

import logging
from typing import Final

OUTBOX_TABLE_NAME: Final = "leveret_outbox"
log: Final = logging.getLogger("leveret.tasks.outbox")
