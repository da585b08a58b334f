"""OpenTelemetry spans of tasks, from the call to the end, over all workers and steps of a chain.

    from leveret.tasks.tracing import instrument

    instrument()

This stands where the app is made, so that callers and workers run it. Attributes have the names
that OpenTelemetry's instrumentation of Celery gives them. Needs the package opentelemetry-api, and
a tracer provider of the program, without which nothing is recorded.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from leveret.client import Properties
from leveret.client import tracing as messages
from leveret.histories.records import PREFIX as WORKFLOWS

from . import signals, states
from .current import running
from .endpoint.postbox import REPLIES, STREAM
from .events import EXCHANGE as EVENTS
from .exceptions import ImproperlyConfigured

try:
    from opentelemetry import context, propagate, trace
    from opentelemetry.trace import Span, SpanKind, Status, StatusCode
except ImportError:
    raise ImproperlyConfigured(
        "tracing of tasks needs OpenTelemetry: pip install opentelemetry-api"
    ) from None

if TYPE_CHECKING:
    from contextvars import Token

    from opentelemetry.context import Context

_open: Final[ContextVar[tuple[Span, Token[Context]] | None]] = ContextVar("span", default=None)
"""The span of the task that runs here."""


class _Spans:
    """Makes spans of what signals tell."""

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    def called(self, sender: str, headers: dict[str, Any], routing_key: str, **_: object) -> None:
        """A task's message is about to leave: its worker finds our span in the headers."""
        with self._tracer.start_as_current_span(
            f"apply_async/{sender}",
            kind=SpanKind.PRODUCER,
            attributes={
                "celery.action": "apply_async",
                "celery.task_name": sender,
                **_messaging("send", headers["id"], routing_key),
            },
        ):
            propagate.inject(headers)

    def begun(self, sender: Any, task_id: str, **_: object) -> None:
        """A task begins."""
        now = running.get()
        headers = now[1].headers if now is not None else {}
        delivery = now[1].delivery_info if now is not None else {}
        span = self._tracer.start_span(
            f"run/{sender.name}",
            _told(headers),
            SpanKind.CONSUMER,
            {
                "celery.action": "run",
                "celery.task_name": sender.name,
                **_messaging("process", task_id, str(delivery.get("routing_key") or "")),
                "celery.retries": now[1].retries if now is not None else 0,
            },
        )
        _open.set((span, context.attach(trace.set_span_in_context(span))))
        propagate.inject(headers)  # for what comes behind it: the next step of a chain, a retry

    def ended(self, sender: Any, task_id: str, retval: object, state: str, **_: object) -> None:
        """A task has ended, or was taken from its place."""
        found = _open.get()
        if found is None:
            # Its process is gone with the span.
            self.begun(sender, task_id)
            found = _open.get()
        assert found is not None
        span, token = found
        _open.set(None)
        span.set_attribute("celery.state", state)
        if isinstance(retval, BaseException) and state in states.EXCEPTION_STATES:
            span.record_exception(retval)
            if state == states.FAILURE:
                span.set_attribute("error.type", type(retval).__qualname__)
                span.set_status(Status(StatusCode.ERROR, str(retval)))
        span.end()
        context.detach(token)


def _messaging(operation: str, task_id: str, routing_key: str) -> dict[str, str]:
    return messages.attributes(operation, routing_key, routing_key, Properties(message_id=task_id))


def _told(headers: dict[str, Any]) -> Context:
    """The context that a message brings."""
    return propagate.extract({name: one for name, one in headers.items() if isinstance(one, str)})


def instrument(provider: trace.TracerProvider | None = None) -> None:
    """Create a span for each call and each run of a task, and for messages of `leveret.client`.

    provider: None stands for the global one.
    """
    messages.instrument(provider)
    messages.ignored.update((STREAM, REPLIES, EVENTS, WORKFLOWS))
    spans = _Spans(trace.get_tracer("leveret.tasks", tracer_provider=provider))
    for signal, handler in (
        (signals.before_task_publish, spans.called),
        (signals.task_prerun, spans.begun),
        (signals.task_postrun, spans.ended),
    ):
        signal.connect(handler, weak=False, dispatch_uid="leveret.tasks.tracing")


def uninstrument() -> None:
    """Create no more spans."""
    messages.uninstrument()
    for signal in (signals.before_task_publish, signals.task_prerun, signals.task_postrun):
        signal.disconnect(dispatch_uid="leveret.tasks.tracing")
