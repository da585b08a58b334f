"""An outbox for SQLAlchemy: a task is sent if, and only if, the transaction commits.

outbox = Outbox(app, Base.metadata)  # adds the table leveret_outbox

with Session(engine) as session:
session.add(order)
outbox.delay(session, pack, order.number)
session.commit()
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, cast

from . import signals
from .calls.outbox import OUTBOX_TABLE_NAME
from .calls.outbox.relay import OutboxRelay
from .calls.outbox.rows import serialize_call
from .calls.outbox.sender import Columns, OutboxSender, Row
from .exceptions import ImproperlyConfigured

try:
    from sqlalchemy import (
        BigInteger,
        Column,
        ColumnElement,
        Connection,
        Engine,
        Integer,
        MetaData,
        Table,
        Text,
        delete,
        event,
        inspect,
        select,
    )
    from sqlalchemy.exc import SQLAlchemyError
    from sqlalchemy.orm import Session, SessionTransaction, registry
    from sqlalchemy.util import await_only
except ImportError:
    raise ImproperlyConfigured(
        "this outbox needs SQLAlchemy 2: pip install 'sqlalchemy>=2'"
    ) from None

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping, Sequence

    from sqlalchemy.ext.asyncio import AsyncSession

    from .app import App
    from .result import AsyncResult
    from .signature import Signature
    from .task import Task

log = logging.getLogger("leveret.tasks.outbox")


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
        self._sender = OutboxSender(app)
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
        result, text, draft = serialize_call(self.app, task, args, kwargs, options)
        sync_session = cast("Session", getattr(session, "sync_session", session))
        self._ensure_engine(sync_session)
        row = self._row_class()
        row.call = text
        session.add(row)
        if draft is not None:
            sync_session.info.setdefault(self, []).append((row, text, draft))
        if not event.contains(sync_session, "after_commit", self._on_commit):
            event.listen(sync_session, "after_commit", self._on_commit)
            event.listen(sync_session, "after_transaction_end", self._on_transaction_end)
        return result

    def _on_transaction_end(self, session: Session, transaction: SessionTransaction) -> None:
        """Finish the drafts, now that the session has returned its connection to the pool."""
        drafts = session.info.pop(self, ()) if transaction.parent is None else ()
        rows = [Row(key[0], text) for row, text, _ in drafts if (key := inspect(row).identity)]
        if not (session.info.pop((self, "committed"), False) and rows):
            return
        bind = session.get_bind(self._row_class)
        if isinstance(bind, Connection) and bind.in_transaction():  # the real commit comes later
            self._sender.adopt(draft for _, _, draft in drafts)
        elif bind.dialect.is_async:
            await_only(asyncio.to_thread(self._finish_drafts, _Table(self), rows))
        else:
            self._finish_drafts(_SessionTable(self, session), rows)

    def _finish_drafts(self, table: _Table, rows: list[Row]) -> None:
        for row in rows:
            self._sender.finish_own(table, row)
        self._relay.wake()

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

    def _on_commit(self, session: Session) -> None:
        session.info[self, "committed"] = True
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
        return self._sender.send_one(_Table(self))


class _Table:
    """An outbox's table on one connection, as an `OutboxTable`."""

    def __init__(self, outbox: Outbox) -> None:
        assert outbox.engine is not None, "known by the first call"
        self._engine = outbox.engine
        self._table = outbox.table
        self._connection: Connection | None = None
        is_sqlite = self._engine.dialect.name == "sqlite"
        self.sqlite_file = (self._engine.url.database or "") if is_sqlite else None

    @contextmanager
    def _transaction(self) -> Generator[Connection]:
        if self._connection is not None:
            yield self._connection
            return
        try:
            with self._engine.begin() as self._connection:
                yield self._connection
        finally:
            self._connection = None

    @contextmanager
    def oldest(self) -> Generator[Row | None]:
        columns = self._table.c
        query = select(columns.id, columns.call).where(columns.error.is_(None)).order_by(columns.id)
        with ExitStack() as stack:
            connection = stack.enter_context(self._transaction())
            found = connection.execute(query.limit(1).with_for_update(skip_locked=True)).first()
            if self.sqlite_file is not None:
                stack.close()
            yield None if found is None else Row(*found)

    def _matches(self, row: Row) -> ColumnElement[bool]:
        columns = self._table.c
        return (columns.id == row.id) & (columns.call == row.text) & columns.error.is_(None)

    def replace(self, row: Row, change: Callable[[], Columns | None]) -> None:
        table = self._table
        is_row = self._matches(row)
        with self._transaction() as connection:
            if connection.execute(delete(table).where(is_row)).rowcount and (columns := change()):
                connection.execute(table.insert().values(id=row.id, **columns))


class _SessionTable(_Table):
    """The table in the session that has just committed, which a task's hooks may use too."""

    def __init__(self, outbox: Outbox, session: Session) -> None:
        super().__init__(outbox)
        self._session = session
        self._mapper = inspect(outbox._row_class)

    def replace(self, row: Row, change: Callable[[], Columns | None]) -> None:
        session = self._session
        # Until `with session.begin()` has ended, SQLAlchemy would refuse another transaction.
        block = session._trans_context_manager
        session._trans_context_manager = None
        try:
            # An update claims the row, because a hook might commit a deletion.
            if self._update(row, {"call": row.text}) and (columns := change()):
                self._commit(row, columns)
        finally:
            session.rollback()
            session._trans_context_manager = block

    def _commit(self, row: Row, columns: Columns) -> None:
        try:
            self._update(row, columns)
            self._session.commit()
        except SQLAlchemyError as error:
            log.warning("could not store what a task's hooks wrote after the commit: %s", error)
            self._session.rollback()
            self._update(row, columns)
            self._session.commit()

    def _update(self, row: Row, columns: Columns) -> bool:
        if not self._session.in_transaction():
            self._session.begin()
        update = self._table.update().where(self._matches(row)).values(columns)
        connection = self._session.connection({"mapper": self._mapper, "clause": update})
        return bool(connection.execute(update).rowcount)
