"""An application's end of the broker: its connections, and the results that come back.

`App` adds the tasks, and how they are called. What results and signatures know of their app is in
here, so that they can be read without it.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, Self

from leveret.client import connect
from leveret.tasks import content, states
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.ids import process_mark
from leveret.tasks.routing import Routes

from .awaiting import in_thread
from .batch import Batch
from .beside import nursery_beside
from .link import Link
from .native import TrioLink
from .postbox import STREAM, Postbox, postbox
from .replies import TOLD_AT, Meta, Replies, stated
from .urls import broker_urls, check_backend, with_parameters

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterable
    from types import TracebackType

    from leveret.client.core.message import BaseMessage
    from leveret.tasks.configuration import Configuration

    from .native import Connect
    from .steps import Steps

log = logging.getLogger("leveret.tasks.endpoint")


class Revoker(Protocol):
    """What results need of an app's remote control."""

    def revoke(self, task_id: str | Iterable[str], *, terminate: bool, **options: Any) -> object:
        """Have tasks not run; end those that do, if `terminate`."""


class Endpoint:
    """Sends messages, and takes the results for this process. Any thread may use it.

    main: the app's name.
    """

    control: Revoker

    def __init__(self, main: str | None, conf: Configuration) -> None:
        self.main = main
        self.conf = conf
        self.replies = Replies()
        self._routes: Routes | None = None
        self._link: Link | None = None
        self._native: TrioLink | None = None
        self._lock = threading.RLock()
        """Threads may make the first call together."""
        self._postbox: tuple[int, Postbox] | None = None
        self._backend: tuple[object, bool] = None, False
        """The last value of `result_backend`, and whether it asks for results."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.main or '__main__'}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection to the broker. The next call opens a new one."""
        link, self._link = self._link, None
        if link is not None:
            link.close()
        self._postbox = None

    @property
    def routes(self) -> Routes:
        """The queues, and which task goes where."""
        if self._routes is None:
            self._routes = Routes(self.conf)
        return self._routes

    @property
    def has_results(self) -> bool:
        """Whether the app stores results."""
        written = self.conf.result_backend
        if written is not self._backend[0]:
            self._backend = written, check_backend(written)
        return self._backend[1]

    def broker_urls(self, preferred: object = None) -> list[str]:
        """Return where the broker is: by a setting for reading or writing alone, or by any."""
        conf, given = self.conf, dict[str, object]()
        if conf.is_set("broker_heartbeat"):
            given["heartbeat"] = conf.broker_heartbeat or 0
        if conf.is_set("broker_connection_timeout") and conf.broker_connection_timeout:
            given["connection_timeout"] = max(int(conf.broker_connection_timeout * 1000), 1)
        urls = broker_urls(preferred or conf.broker_url)
        return [with_parameters(url, conf.broker_use_ssl, **given) for url in urls]

    @property
    def link(self) -> Link:
        """This process's connection, opened by the first call."""
        with self._lock:
            if self._link is None:
                self._link = Link(
                    self.broker_urls(self.conf.broker_write_url),
                    name=f"{self.main or 'tasks'} ({os.path.basename(sys.argv[0])})",  # noqa: PTH119
                    timeout_s=self.conf.task_publish_timeout,
                )
            return self._link

    @asynccontextmanager
    async def open(
        self, *, name: str = "", connect_to: Connect = connect
    ) -> AsyncGenerator[TrioLink]:
        """Send tasks from the program's own trio event loop, during an `async with` block.

        Outside such a block, a background thread sends them. `connect_to` replaces
        `leveret.client.connect` in tests.

        Examples:
            >>> async def main(app: App) -> None:
            ...     async with app.open():
            ...         result = await app.tasks["farm.add"].send(2, 2)
            ...         print(await result)
        """
        urls = self.broker_urls(self.conf.broker_write_url)
        async with (
            connect_to(urls, name=name or self.main or "tasks") as connection,
            connection.channel() as channel,
            nursery_beside() as nursery,
        ):
            link, before = TrioLink(connection, channel), (self._native, self._postbox)
            self._native = link
            if self.has_results:
                box = postbox(self.conf, keeps_streams=connection.guarantee == "exactly once")
                await nursery.start(link.consume, box, self.take_reply)
                self._postbox = os.getpid(), box
            try:
                yield link
            finally:
                self._native, self._postbox = before
                nursery.cancel_scope.cancel()

    # Results

    def reply_to(self) -> str | None:
        """Return the address to which workers send this process's results, or None."""
        if not self.has_results:
            return None
        known = self._postbox
        if known is not None and known[0] == os.getpid():
            return known[1].queue.name
        with self._lock:
            if self._postbox is None or self._postbox[0] != os.getpid():
                box = postbox(self.conf, keeps_streams=self.link.keeps_streams)
                self.link.consume(box, self.take_reply, self._is_deaf)
                self._postbox = os.getpid(), box
            return self._postbox[1].queue.name

    def _is_deaf(self, why: Exception) -> None:
        """Have who waits for results hear that none come, and who asks next listen again."""
        if self._postbox is not None and self._postbox[0] == os.getpid():
            self._postbox = None
            self.replies.fail(why)

    def look_up(self, task_id: str, timeout: float | None = None) -> Meta:
        """Return what the broker has kept of a task that another process called.

        timeout: wait so long for its end; None: only what there is by now.
        """
        if (
            self.has_results
            and (task_id[-12:] != process_mark() or self.replies.may_have_missed(task_id))
            and not self.replies.has_ended(task_id)
            and self.reply_to() == STREAM
        ):
            for reply in self.link.read(task_id, timeout):
                self.take_reply(reply)
                if self.replies.has_ended(task_id):
                    break
        return self.replies.meta(task_id)

    def take_reply(self, reply: BaseMessage) -> None:
        """Record a state that a worker has reported."""
        properties = reply.properties
        if self.replies.has_ended(properties.correlation_id or ""):
            return  # most results that were told directly come once more, when they are stored
        accept = content.accepted(self.conf.result_accept_content or self.conf.accept_content)
        try:
            meta = Meta.from_wire(content.decode(properties.content_type, reply.body, accept))
            self.replies.take(meta, reply.headers.get(TOLD_AT))
        except Exception as error:  # noqa: BLE001 - anybody may write into the stream of results
            log.warning("skipped a result, because it cannot be read: %r", error)

    def keep_result(
        self, id_: str, value: object, state: str = states.SUCCESS, traceback: str | None = None
    ) -> None:
        """Have the broker keep a value as if it were the result of a task.

        Raises:
            ImproperlyConfigured: there are no results.
        """
        to = self.reply_to()
        if to is None:
            raise ImproperlyConfigured(
                "this app does not store results: create the app with backend='rpc://'"
            )
        meta = Meta(id_, state, value, traceback)
        outgoing = stated(meta, to, id_, self.conf.result_serializer)
        # The task of another process may have ended already, and then that state counts.
        if to != STREAM or id_[-12:] == process_mark():
            self.replies.take(meta, (outgoing.properties.headers or {})[TOLD_AT])
        batch = Batch()
        batch.messages.append(outgoing)
        self._send(batch)

    # Sending

    def _send(self, batch: Batch) -> None:
        """Publish messages, and wait until the broker has them.

        Raises:
            OperationalError: it has not, in time.
        """
        if self._native is not None and not self._native.is_here:
            self._native.call_from_thread(batch, self.conf.task_publish_timeout)
        else:
            self.link.send(batch)

    async def _send_async(self, batch: Batch) -> None:
        """Do as `_send`, in a task of trio or asyncio."""
        if self._native is not None and self._native.is_here:
            await self._native.call(batch, self.conf.task_publish_timeout)
        else:
            await self.link.send_async(batch)

    def _ask(self, steps: Steps) -> str | None:
        """Ask the broker something step by step; return what comes of it."""
        if self._native is not None and not self._native.is_here:
            return self._native.ask_from_thread(steps, self.conf.task_publish_timeout)
        return self.link.follow(steps)

    async def _ask_async(self, steps: Steps) -> str | None:
        """Do as `_ask`, in a task of trio or asyncio."""
        if self._native is not None and self._native.is_here:
            return await self._native.ask(steps, self.conf.task_publish_timeout)
        return await in_thread(partial(self.link.follow, steps))
