"""Where a planned call goes. Code that sends hands its plan to `current_destination`.

- `BROKER` takes the call's unique key, publishes its messages, and waits for the confirms.
- `Capture` adds them to a batch that somebody else sends, such as a worker's follow-ups.
- `OutboxRow` keeps them for an outbox.
- `workflows.direct_sends.DirectSends` sends a call once, and gives a replay the same IDs.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeVar

from leveret.tasks.endpoint.batch import OutgoingBatch
from leveret.tasks.runtime.current import current_call

from . import unique

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.tasks import App
    from leveret.tasks.protocol.message import Request
    from leveret.tasks.runtime.runnable import RunnableTask
    from leveret.tasks.signature import Signature

    from .plan import Plan

T = TypeVar("T")


class Destination:
    """The broker. Each subclass takes its place for some of these methods."""

    is_replay = False
    """Whether calls must go through `call_once` before they are planned."""

    starts_calls = True
    """False if the calls are parts of one that was planned before."""

    def run(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Call a function whose calls go to this destination."""
        token = current_destination.set(self)
        try:
            return function(*args, **kwargs)
        finally:
            current_destination.reset(token)

    def send(self, app: App, plan: Plan) -> Any:
        """Take a call, and return its result object."""
        if (key := plan.complete(app)) is not None:
            return unique.send_unique(app, plan.batch, key, plan.result)
        app._sender.publish(plan.batch)
        return plan.result

    def call_once(self, app: App, call: Signature, send: Callable[[], T], *arguments: object) -> T:
        """Call `send`, which plans and sends a call, unless that has happened before.

        arguments: those that `send` adds to the signature's own.
        """
        del arguments
        return send()

    def withheld(self, app: App) -> OutgoingBatch | None:
        """Return the batch that takes all of an app's messages, if none may reach the broker."""
        return None

    def parent(self) -> Request | None:
        """Return the request of the task whose child a call becomes."""
        call = current_call.get()
        if call is None:
            return None
        _, request = call
        return None if request.called_directly else request

    def reply_to(self, app: App, call: Signature) -> str | None:
        """Return the address for the results of a call's tasks that have none."""
        return app._results.reply_to()

    def skips_override(self, task: RunnableTask[..., Any, Any]) -> bool:
        """Return whether a task's own `apply_async` must not run yet."""
        return False

    def on_captured(self, call: Signature) -> None:
        """Called with each call that an overridden method passes on."""


BROKER: Final = Destination()
current_destination: Final[ContextVar[Destination]] = ContextVar("destination", default=BROKER)


class Capture(Destination):
    """Adds the calls that a program's own `apply_async` or `send_task` makes to a batch.

    The owner of the batch has chosen their parent, and takes their unique key.
    """

    starts_calls = False

    def __init__(self, batch: OutgoingBatch) -> None:
        self._batch = batch
        self._outer = current_destination.get()

    def send(self, app: App, plan: Plan) -> Any:
        self._batch.extend(plan.batch)
        self.on_captured(plan.call)
        return plan.result

    def withheld(self, app: App) -> OutgoingBatch | None:
        return self._outer.withheld(app)

    def parent(self) -> None:
        return None

    def reply_to(self, app: App, call: Signature) -> str | None:
        # A worker's child needs no connection for a follow-up, which has its address already.
        return None if call.is_through and "reply_to" in call.options else app._results.reply_to()

    def skips_override(self, task: RunnableTask[..., Any, Any]) -> bool:
        return self._outer.skips_override(task)

    def on_captured(self, call: Signature) -> None:
        self._outer.on_captured(call)


class OutboxRow(Destination):
    """Keeps what an app's hooks send while a call is planned for an outbox.

    is_draft: skip each `apply_async` that must wait for the commit.
    """

    def __init__(self, app: object, *, is_draft: bool = False) -> None:
        self.batch = OutgoingBatch()
        self.skipped: set[bool | None] = set()
        """The results of `applies_after_commit` for the skipped tasks."""
        self.passed_headers: set[str] = set()
        """The names of the headers that overridden methods have passed on."""
        self._app = app
        self._is_draft = is_draft

    def send(self, app: App, plan: Plan) -> Any:
        if app is not self._app:
            return super().send(app, plan)
        plan.complete(app)  # its worker takes the key
        self.batch.extend(plan.batch)
        return plan.result

    def withheld(self, app: App) -> OutgoingBatch | None:
        return self.batch if app is self._app else None

    def skips_override(self, task: RunnableTask[..., Any, Any]) -> bool:
        if not self._is_draft or (waits := task.applies_after_commit()) is False:
            return False
        self.skipped.add(waits)
        return True

    def on_captured(self, call: Signature) -> None:
        self.passed_headers.update(call.options.get("headers") or ())
