"""OpenTelemetry for messages, if it is installed.

The program's global propagator decides which headers carry the context: by default the W3C's
`traceparent`, `tracestate` and `baggage`. After `instrument()`, the client also creates the spans
of the semantic conventions for messaging.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from leveret.amqp.properties import Properties

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping

    from leveret.amqp.fields import Table

    from .core.message import BaseMessage

try:
    from opentelemetry import context as _context
    from opentelemetry import propagate as _propagate
    from opentelemetry import trace as _trace
except ImportError:
    is_available = False
else:
    is_available = True

tracer: _trace.Tracer | None = None
"""Creates the client's spans; None unless `instrument` was called."""
ignored: set[str] = set()
"""Beginnings of destinations that get no spans, because a library uses them internally."""


def instrument(provider: _trace.TracerProvider | None = None) -> None:
    """Create a span for each message that is published within a trace, and for each handler.

    provider: None stands for the global one.

    Raises:
        ImportError: OpenTelemetry is not installed.

    Examples:
        >>> instrument()
        >>> uninstrument()
    """
    global tracer  # noqa: PLW0603 - one switch for the process, as OpenTelemetry has
    if not is_available:
        raise ImportError("tracing needs OpenTelemetry: pip install opentelemetry-api")
    tracer = _trace.get_tracer("leveret.client", tracer_provider=provider)


def uninstrument() -> None:
    """Create no more spans.

    Examples:
        >>> uninstrument()
    """
    global tracer  # noqa: PLW0603 - as above
    tracer = None


def attributes(
    operation: str, destination: str, routing_key: str, properties: Properties
) -> dict[str, str]:
    """Return a span's attributes by the semantic conventions for RabbitMQ.

    Examples:
        >>> attributes("send", "orders", "", Properties())["messaging.destination.name"]
        'orders'
    """
    found = {
        "messaging.system": "rabbitmq",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": destination,
        "messaging.rabbitmq.destination.routing_key": routing_key,
        "messaging.message.id": properties.message_id,
        "messaging.message.conversation_id": properties.correlation_id,
    }
    return {name: value for name, value in found.items() if value}


def sent(exchange: str, routing_key: str, properties: Properties | None) -> Properties | None:
    """Create the span of a publish, and return the properties with its context.

    Outside a trace, and for a task, which has a span of its own, the properties stay as they are.

    Examples:
        >>> print(sent("", "orders", None))
        None
    """
    if tracer is None or not _trace.get_current_span().get_span_context().is_valid:
        return properties
    destination = exchange or routing_key
    if destination.startswith(tuple(ignored)):
        return properties
    traced = Properties(delivery_mode=2) if properties is None else properties.copy()
    traced.headers = headers = dict(traced.headers or {})
    if "task" in headers:
        return properties
    with tracer.start_as_current_span(
        f"send {destination}",
        kind=_trace.SpanKind.PRODUCER,
        attributes=attributes("send", destination, routing_key, traced),
    ):
        inject(headers)
    return traced


def traceparent() -> str:
    """Return the header for the span that is running; empty if there is none.

    Examples:
        >>> traceparent()
        ''
    """
    headers: Table = {}
    inject(headers)
    return str(headers.get("traceparent", ""))


@contextmanager
def continued(parent: str, name: str) -> Generator[None]:
    """A block in the trace that `traceparent` returned, in a span if spans are on.

    Examples:
        >>> with continued(traceparent(), "step"):
        ...     pass
    """
    with extracted({"traceparent": parent}):
        if tracer is None:
            yield
        else:
            with tracer.start_as_current_span(name):
                yield


@contextmanager
def processing(message: BaseMessage, queue: str) -> Generator[None]:
    """A block that handles a message of `queue`, in the trace of its publisher.

    Examples:
        >>> async def main() -> None:
        ...     async with connect(url) as connection, connection.channel() as channel:
        ...         queue = await channel.declare_queue(exclusive=True)
        ...         await channel.publish(b"one", queue.name)
        ...         with processing(await channel.get(queue.name), queue.name):
        ...             print("spans that begin here are in the publisher's trace")
        >>> trio.run(main)
        spans that begin here are in the publisher's trace
    """
    with extracted(message.headers):
        if tracer is None:
            yield
            return
        with tracer.start_as_current_span(
            f"process {queue}",
            kind=_trace.SpanKind.CONSUMER,
            attributes=attributes("process", queue, message.routing_key, message.properties),
        ) as span:
            try:
                yield
            except Exception as error:
                span.set_attribute("error.type", type(error).__qualname__)
                raise


def inject(headers: Table) -> None:
    """Add the context of the running code to the headers of a message that it sends.

    Examples:
        >>> headers = {}
        >>> inject(headers)
        >>> headers  # no span is running
        {}
    """
    if is_available:
        carrier: dict[str, str] = {}
        _propagate.inject(carrier)
        headers.update(carrier)


@contextmanager
def extracted(headers: Mapping[str, object]) -> Generator[None]:
    """A block that runs in the context that the headers of a message bring.

    Examples:
        >>> with extracted({"traceparent": "00-" + "a" * 32 + "-" + "b" * 16 + "-01"}):
        ...     pass  # spans that begin here are children of the sender's
    """
    if not is_available:
        yield
        return
    carrier = {name: value for name, value in headers.items() if isinstance(value, str)}
    token = _context.attach(_propagate.extract(carrier))
    try:
        yield
    finally:
        _context.detach(token)
