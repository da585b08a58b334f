"""Spans from a call to the end of all that comes of it."""

from collections import Counter

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode

from leveret.tasks.tracing import instrument, uninstrument


@pytest.fixture
def tracing():
    """A tracer, and the spans that have ended."""
    provider = TracerProvider()
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    instrument(provider)
    yield provider.get_tracer("program"), exporter.get_finished_spans
    uninstrument()


async def test_a_chain_with_a_retry_is_one_trace(app, leveret_worker, tracing, autojump_clock):
    tracer, ended = tracing

    @app.task(name="fetch", bind=True)
    async def fetch(self):
        if not self.request.retries:
            raise self.retry(countdown=5)
        return 1

    @app.task(name="add")
    async def add(left, right):
        with tracer.start_as_current_span("inside"):
            return left + right

    async with leveret_worker(app):
        with tracer.start_as_current_span("request"):
            result = await (fetch.s() | add.s(2)).send()
        assert 3 == await result

    spans = {span.context.span_id: span for span in ended()}
    above = [
        (span.name, spans[span.parent.span_id].name if span.parent else None) for span in ended()
    ]
    assert 1 == len({span.context.trace_id for span in ended()})
    expected = [
        ("apply_async/fetch", "request"),
        ("request", None),
        ("apply_async/fetch", "run/fetch"),
        ("run/fetch", "apply_async/fetch"),
        ("run/fetch", "apply_async/fetch"),
        ("apply_async/add", "run/fetch"),
        ("inside", "run/add"),
        ("run/add", "apply_async/add"),
    ]
    assert Counter(expected) == Counter(above)  # A task may run before its sender has a confirm.


async def test_a_failure_is_an_error_of_its_span(app, leveret_worker, tracing):
    @app.task(name="fail")
    def fail():
        raise LookupError("no hare")

    async with leveret_worker(app):
        with pytest.raises(LookupError):
            await (await fail.send())

    _, span = tracing[1]()
    assert StatusCode.ERROR == span.status.status_code
    assert "no hare" == span.events[0].attributes["exception.message"]
    assert ("FAILURE", 0) == (span.attributes["celery.state"], span.attributes["celery.retries"])
