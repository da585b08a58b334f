"""Calls within SQLAlchemy's transactions: a task is in the queue if, and only if, they commit.

outbox = Outbox(app, Base.metadata)  # adds the table leveret_outbox

with Session(engine) as session:
session.add(order)
outbox.delay(session, pack, order.number)
session.commit()
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from .exceptions import ImproperlyConfigured
from .outbox import TABLE, Relay, send, written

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
    """The table in which calls wait for their transaction.

    metadata: that of the program's tables, so that the table is made and migrated with them.
    engine: where it is, for the thread that sends; None: where the first session is. A program
    with asynchronous sessions gives one whose driver is not.
    """

    def __init__(self, app: App, metadata: MetaData, *, engine: Engine | None = None) -> None:
        self.app = app
        self.engine = engine
        self.table = Table(
            TABLE,
            metadata,
            Column("id", BigInteger().with_variant(Integer, "sqlite"), primary_key=True),
            Column("call", Text, nullable=False),
            Column("error", Text),
        )
        self._row: Any = type("OutboxCall", (), {})
        registry(metadata=metadata).map_imperatively(self._row, self.table)
        self._relay = Relay(self.send_one)

    def delay(
        self, session: Session | AsyncSession, task: Task[..., Any, Any], *args: Any, **kwargs: Any
    ) -> AsyncResult[Any]:
        """Have a worker run a task when the session has committed.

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
        """Have a signature called when the session has committed; return its result.

        options: as for `apply_async`.
        """
        result, text = written(self.app, task, args, kwargs, options)
        inner = cast("Session", getattr(session, "sync_session", session))
        self._find_engine(inner)
        row = self._row()
        row.call = text
        session.add(row)
        if not event.contains(inner, "after_commit", self._committed):
            event.listen(inner, "after_commit", self._committed)
        return result

    def _find_engine(self, session: Session) -> None:
        if self.engine is None:
            engine = session.get_bind(self._row).engine
            if engine.dialect.is_async:
                raise ImproperlyConfigured(
                    "the outbox needs an engine with a synchronous driver, because it sends its "
                    "tasks from a thread. Create it with Outbox(app, metadata, "
                    "engine=create_engine(…))"
                )
            self.engine = engine

    def _committed(self, _session: Session) -> None:
        self._relay.wake()

    def start(self) -> None:
        """Send what earlier processes have left, and from now on what there is."""
        if self.engine is None:
            raise ImproperlyConfigured(
                "the outbox does not know which database to use: create it with Outbox(app, "
                "metadata, engine=engine)"
            )
        self._relay.wake()

    def close(self) -> None:
        """Send no more; what waits is sent by the next process that uses the table."""
        self._relay.close()

    def send_one(self) -> bool:
        """Send the call that has waited longest; False if there is none.

        Raises:
            OperationalError: the broker did not take it.
        """
        assert self.engine is not None, "known by the first call"
        table = self.table
        with self.engine.begin() as connection:
            waiting = select(table.c.id, table.c.call).where(table.c.error.is_(None))
            found = connection.execute(
                waiting.order_by(table.c.id).limit(1).with_for_update(skip_locked=True)
            ).first()
            if found is None:
                return False
            mine = table.c.id == found.id
            # Where rows cannot be locked, who deletes one has it.
            if connection.execute(delete(table).where(mine)).rowcount:
                error = send(self.app, found.call)
                if error is not None:
                    connection.execute(
                        table.insert().values(id=found.id, call=found.call, error=error)
                    )
        return True
