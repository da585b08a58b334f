"""An outbox for SQLAlchemy: a task is sent if, and only if, the transaction commits.

outbox = Outbox(app, Base.metadata)  # adds the table leveret_outbox

with Session(engine) as session:
session.add(order)
outbox.delay(session, pack, order.number)
session.commit()
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from . import signals
from .calls.outbox import OUTBOX_TABLE_NAME, OutboxRelay, send_stored_call, serialize_call
from .exceptions import ImproperlyConfigured

try:
    from sqlalchemy import (
        BigInteger,
        Column,
        Engine,
        Integer,
        MetaData,
        Table,
        Text,
        delete,
        event,
        select,
    )
    from sqlalchemy.orm import Session, registry
except ImportError:
    raise ImproperlyConfigured(
        "this outbox needs SQLAlchemy 2: pip install 'sqlalchemy>=2'"
    ) from None

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy.ext.asyncio import AsyncSession

    from .app import App
    from .result import AsyncResult
    from .signature import Signature
    from .task import Task


class Outbox:
    """A table that stores task calls until their transaction has committed.

    metadata: your tables' metadata, so that this table is created and migrated with them.
    engine: the engine for the sending thread, by default that of the first session. If your
        sessions are asynchronous, pass an engine with a synchronous driver.
    """

    def __init__(self, app: App, metadata: MetaData, *, engine: Engine | None = None) -> None:
        self.app = app
        self.engine = engine
        self.table = Table(
            OUTBOX_TABLE_NAME,
            metadata,
            Column("id", BigInteger().with_variant(Integer, "sqlite"), primary_key=True),
            Column("call", Text, nullable=False),
            Column("error", Text),
        )
        self._row_class: Any = type("OutboxCall", (), {})
        registry(metadata=metadata).map_imperatively(self._row_class, self.table)
        self._relay = OutboxRelay(self.send_one)
        signals.worker_ready.connect(self._on_worker_ready)

    def delay(
        self, session: Session | AsyncSession, task: Task[..., Any, Any], *args: Any, **kwargs: Any
    ) -> AsyncResult[Any]:
        """Send a task after the session commits.

        Raises:
            TypeError: the arguments do not fit.
        """
        task.check(args, kwargs)
        return cast("AsyncResult[Any]", self.call(session, task.s(*args, **kwargs)))

    def call(
        self,
        session: Session | AsyncSession,
        task: Signature,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Any:
        """Send a signature after the session commits, and return its result.

        options: as for `apply_async`.
        """
        result, text = serialize_call(self.app, task, args, kwargs, options)
        sync_session = cast("Session", getattr(session, "sync_session", session))
        self._ensure_engine(sync_session)
        row = self._row_class()
        row.call = text
        session.add(row)
        if not event.contains(sync_session, "after_commit", self._on_commit):
            event.listen(sync_session, "after_commit", self._on_commit)
        return result

    def _ensure_engine(self, session: Session) -> None:
        if self.engine is None:
            engine = session.get_bind(self._row_class).engine
            if engine.dialect.is_async:
                raise ImproperlyConfigured(
                    "the outbox needs an engine with a synchronous driver, because it sends its "
                    "tasks from a thread. Create it with Outbox(app, metadata, "
                    "engine=create_engine(…))"
                )
            self.engine = engine

    def _on_commit(self, _session: Session) -> None:
        self._relay.wake()

    def _on_worker_ready(self, sender: Any, **_: object) -> None:
        if self.engine is not None and sender.app is self.app:
            self.start()

    def start(self) -> None:
        """Start the sending thread, which first sends any calls left by earlier processes."""
        if self.engine is None:
            raise ImproperlyConfigured(
                "the outbox does not know which database to use: create it with Outbox(app, "
                "metadata, engine=engine)"
            )
        self._relay.wake()

    def close(self) -> None:
        """Send the committed calls if the broker takes them, and stop. The exit does this too."""
        self._relay.close()

    def send_one(self) -> bool:
        """Send the oldest pending call. Return False if there is none.

        Raises:
            OperationalError: the broker didn't confirm the call.
        """
        assert self.engine is not None, "known by the first call"
        table = self.table
        with self.engine.begin() as connection:
            pending_query = select(table.c.id, table.c.call).where(table.c.error.is_(None))
            row = connection.execute(
                pending_query.order_by(table.c.id).limit(1).with_for_update(skip_locked=True)
            ).first()
            if row is None:
                return False
            row_filter = (table.c.id == row.id) & (table.c.call == row.call)
            # Deleting the row claims it, even in databases without row locks.
            if not connection.execute(delete(table).where(row_filter)).rowcount:
                return True
            if columns := send_stored_call(self.app, row.call):
                connection.execute(table.insert().values(id=row.id, **columns))
        if columns and "error" not in columns:
            self.send_one()
        return True
