"""Calls of web services: attempts, pauses, and what comes of an answer."""

from __future__ import annotations

import base64
import hmac
import json
import re
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import quote

import httpcore2 as http
import trio

from leveret.amqp.fields import Long

from .allowed_hosts import HostRefused
from .content import JSON, ProcessingFailed, encoded, is_json, kind_of, value_of, with_headers
from .definition import DELAY_MAX_S, WebCall, WebHook, key_of, split_url
from .destination import Destination
from .expressions import QUICK_EFFORT, Expression, ExpressionError, Template
from .network import Guarded

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.amqp.fields import Value
    from leveret.broker.access import InThread
    from leveret.storage import Gate

    from .allowed_hosts import Listed
    from .content import Outgoing, Taken

    Headers = list[tuple[str, str]]

T = TypeVar("T")


ANSWER_BYTES_MAX: Final = 4 << 20
BEGINNING: Final = 1_000
"""Characters of an answer that a failed message carries."""
REFUSED_S: Final = 10.0
"""Rest before a host that may not be called is tried again: its name may lead elsewhere then."""
_TRACEPARENT: Final = re.compile(r"[0-9a-f-]{55}")
IN_URLS: Final = "%/?&=:@!$'()*+,;~[]"
"""What means something in a URL, and stays as its author wrote it."""
IDLE_S: Final = 30.0
"""How long a connection waits for the next call."""
HEADER_TEXT: Final = re.compile(rb"([^\0\s]+([ \t]+[^\0\s]+)*)?")
"""What HTTP lets a header say."""
NOT_HTTP: Final = "the message's content type or the URL has a character that HTTP does not allow"
"""What a failed message is told in place of the HTTP library's error, which quotes all headers."""
AGAIN: Final = frozenset({408, 425, 429, *range(500, 600)}) - {501, 505}
"""Statuses that another attempt may change."""


class Answer:
    """What a service said."""

    def __init__(self, status: int, kind: str, body: bytes, retry_after_s: float) -> None:
        self.status = status
        self.kind = kind
        """The content type; empty: it did not say."""
        self.body = body
        self.retry_after_s = retry_after_s

    @property
    def details(self) -> dict[str, Value]:
        """What a failed message tells of it."""
        octets = self.body[: 4 * BEGINNING]  # which may end within a character
        beginning = octets.decode(json.detect_encoding(octets), errors="ignore")[:BEGINNING]
        return {"x-processor-status": Long(self.status), "x-processor-answer": beginning}


class CallFailed(Exception):
    """A call that another attempt may mend; the text says why."""

    def __init__(self, reason: str, answer: Answer | None = None) -> None:
        super().__init__(reason)
        self.answer = answer


class Breaker:
    """Has calls wait while a service does not work; then one of them tries."""

    def __init__(self, failures_max: int, pause_s: float) -> None:
        self._failures_max = failures_max
        self._pause_s = pause_s
        self._failures = 0
        self._until_s = 0.0
        self._tries = False
        """One call is out to see whether the service works again."""
        self._changed = trio.Event()

    @property
    def is_open(self) -> bool:
        """Whether calls wait."""
        return self._failures >= self._failures_max

    async def enter(self) -> None:
        """Wait until a call may be made."""
        while self.is_open:
            with trio.move_on_at(self._until_s if not self._tries else float("inf")):
                await self._changed.wait()
            if self.is_open and not self._tries and trio.current_time() >= self._until_s:
                self._tries = True
                return

    def leave(self, *, works: bool) -> None:
        """Note how a call went."""
        self._failures = 0 if works else self._failures + 1
        self._tries = False
        if self.is_open:
            self._until_s = trio.current_time() + self._pause_s
        changed, self._changed = self._changed, trio.Event()
        changed.set()


class Calling:
    """Makes calls for the messages of one processor."""

    def __init__(
        self,
        definition: WebCall | WebHook,
        listed: Sequence[Listed],
        *,
        cluster: str,
        now_ms: Callable[[], int],
        in_thread: InThread,
        told: Callable[[str | None], None],
        gate: Gate,
    ) -> None:
        """listed: the hosts that may be called. told: hears what calls wait for, or None.

        gate: closed while the disk may lack the message.
        """
        self._gate = gate
        self._definition = definition
        self._url = split_url(definition.url)
        self._target = Template(self._url.target)
        self._headers = [(n, Template(text)) for n, text in definition.request_headers.items()]
        body = definition.request_body
        self._body = None if body is None else Expression(body)
        self._growth = 1 + sum(
            one.growth
            for one in (self._target, self._body, *(text for _, text in self._headers))
            if one is not None
        )
        self._to = Destination(definition)
        self._cluster = cluster
        self._now_ms = now_ms
        self._in_thread = in_thread
        self._told = told
        self._breaker = Breaker(definition.breaker_failures, definition.breaker_pause_s)
        self._pool = http.AsyncConnectionPool(
            ssl_context=http.default_ssl_context() if self._url.scheme == "https" else None,
            max_connections=definition.src_prefetch_count,
            keepalive_expiry=IDLE_S,
            network_backend=Guarded(listed),
        )

    async def close(self) -> None:
        """Close its connections."""
        await self._pool.aclose()

    async def work(self, taken: Taken) -> Sequence[Outgoing]:
        """Call for a message, again if need be; return what comes of it.

        Raises:
            ProcessingFailed, ExpressionError: the message or the service is not as it must be.
        """
        request = await self._apart(taken.size_bytes, partial(self._request, taken))
        await self._gate.opened()
        answer, failure = await self._ask(*request)
        self._told(None)
        size_bytes = taken.size_bytes + len(answer.body)
        return await self._apart(size_bytes, partial(self._made, taken, answer, failure))

    async def _apart(self, size_bytes: int, work: Callable[[], T]) -> T:
        """Do what may take long away from the loop."""
        if size_bytes * self._growth > QUICK_EFFORT:
            return await self._in_thread(work)
        return work()

    async def _ask(self, headers: Headers, target: str, body: bytes) -> tuple[Answer, str]:
        """Call until it goes well; return what was said, and why it did not go well if it did not.

        Raises:
            ProcessingFailed: nobody said anything.
        """
        definition = self._definition
        failures = 0
        while True:
            try:
                return await self._attempt(headers, target, body), ""
            except HostRefused as error:
                # The message cannot help it: it waits until an administrator has decided.
                self._told(str(error))
                await trio.sleep(REFUSED_S)
            except CallFailed as error:
                failures += 1
                if failures == definition.attempts:
                    reason = (
                        f"{failures} requests to {self._url.host} failed; the last error: {error}"
                    )
                    if error.answer is None:
                        raise ProcessingFailed(reason) from None
                    return error.answer, reason
                delay_s = definition.retry_delay_s * 2 ** min(failures - 1, 20)
                asked_s = 0.0 if error.answer is None else error.answer.retry_after_s
                await trio.sleep(min(max(delay_s, asked_s), DELAY_MAX_S))

    def _made(self, taken: Taken, answer: Answer, failure: str) -> Sequence[Outgoing]:
        """Return what comes of an answer.

        Raises:
            ProcessingFailed: nothing.
        """
        if 200 <= answer.status < 300 and not failure:
            if isinstance(self._definition, WebHook):
                return []
            return [self._outgoing(taken, answer, None)]
        if queue := self._queue_of(answer.status):
            return [self._outgoing(taken, answer, queue)]
        reason = failure or f"{self._url.host} answered {answer.status}"
        raise ProcessingFailed(reason, answer.details)

    async def _attempt(self, headers: Headers, target: str, body: bytes) -> Answer:
        """Make one call, once the service is believed to work; see `_call`."""
        if self._breaker.is_open:
            self._told(f"requests to {self._url.host} keep failing")
        await self._breaker.enter()
        works = True
        try:
            return await self._call(headers, target, body)
        except CallFailed:
            works = False
            raise
        finally:
            self._breaker.leave(works=works)

    # The request

    def _request(self, taken: Taken) -> tuple[Headers, str, bytes]:
        definition = self._definition
        target = _chosen("the URL", self._target, taken, quote=_quoted)
        target = quote(target, safe=IN_URLS)
        headers = [
            (name, _header_text(name, _chosen(f"request header {name!r}", text, taken)))
            for name, text in self._headers
        ]
        given = {name.lower() for name, _ in headers}
        kind = taken.properties.content_type
        if self._body is not None:
            body, kind = encoded(_chosen("the request body", self._body, taken)), JSON
        elif definition.method in {"GET", "DELETE"}:
            body, kind = b"", None
        else:
            body = taken.record.body
        name = f"leveret-{self._cluster}-{taken.id}"
        default = {
            "host": self._url.authority,
            "user-agent": "Leveret",
            "accept": "*/*",
            "idempotency-key": name,
        }
        if kind:
            default["content-type"] = kind
        context = (taken.properties.headers or {}).get("traceparent")
        if isinstance(context, str) and _TRACEPARENT.fullmatch(context):
            default["traceparent"] = context
        if isinstance(definition, WebHook):
            default["webhook-id"] = name
        headers += [(name, text) for name, text in default.items() if name not in given]
        return headers, target, body

    def _signed(self, headers: Headers, body: bytes) -> Headers:
        """Add what the Standard Webhooks have a receiver check: it is new with each attempt."""
        definition = self._definition
        if not isinstance(definition, WebHook):
            return headers
        stamp = str(self._now_ms() // 1000)
        headers = [*headers, ("webhook-timestamp", stamp)]
        if definition.secret is not None:
            name = dict(headers)["webhook-id"]
            signed = b".".join((name.encode(), stamp.encode(), body))
            digest = hmac.digest(key_of(definition.secret), signed, "sha256")
            headers.append(("webhook-signature", f"v1,{base64.b64encode(digest).decode()}"))
        return headers

    # The call

    async def _call(self, headers: Headers, target: str, body: bytes) -> Answer:
        """Make one call.

        Raises:
            CallFailed, HostRefused, ProcessingFailed
        """
        url = self._url
        answer = None
        try:
            with trio.fail_after(self._definition.timeout_s):
                try:
                    octets = [
                        (name.encode("ascii"), text.encode("latin-1"))
                        for name, text in self._signed(headers, body)
                    ]
                    where = http.URL(
                        scheme=url.scheme,
                        host=url.host,
                        port=url.port,
                        target=target.encode("ascii"),
                    )
                except UnicodeEncodeError:
                    raise ProcessingFailed(NOT_HTTP) from None
                async with self._pool.stream(
                    self._definition.method, where, headers=octets, content=body
                ) as response:
                    answer = await self._answer(response)
        except trio.TooSlowError:
            raise CallFailed(
                f"the web service did not answer within {self._definition.timeout_s:g} s"
            ) from None
        except http.LocalProtocolError:
            raise ProcessingFailed(NOT_HTTP) from None
        except (
            http.NetworkError,
            http.ProtocolError,
            http.TimeoutException,
            OSError,  # of TLS
        ) as error:
            raise CallFailed(f"{type(error).__name__}: {error}".rstrip(": ")) from None
        if answer.status in AGAIN:
            raise CallFailed(f"the web service answered with the status {answer.status}", answer)
        return answer

    async def _answer(self, response: http.Response) -> Answer:
        """Read an answer.

        Raises:
            CallFailed: it is not what it says.
        """
        told = {name.lower(): text for name, text in response.headers}
        after = told.get(b"retry-after", b"")
        kind = told.get(b"content-type", b"").decode("latin-1")
        body = b""
        async for part in response.aiter_stream():
            body += part
            if isinstance(self._definition, WebHook) and len(body) > BEGINNING:
                break  # what it says is nobody's matter
            if len(body) > ANSWER_BYTES_MAX:
                raise CallFailed(
                    f"the web service's answer is larger than {ANSWER_BYTES_MAX} bytes"
                )
        answer = Answer(response.status, kind, body, float(after) if after.isdigit() else 0.0)
        is_good = 200 <= answer.status < 300 and isinstance(self._definition, WebCall)
        if is_good and kind_of(kind) == JSON and not is_json(body):
            raise CallFailed(
                "the web service's answer is not valid JSON, although its content type says JSON",
                answer,
            )
        return answer

    # The answer

    def _queue_of(self, status: int) -> str | None:
        """Return where the answers with a status go; None: there is no such place."""
        if not isinstance(self._definition, WebCall):
            return None
        queues = self._definition.status_queues
        return queues.get(str(status)) or queues.get(f"{status // 100}xx")

    def _outgoing(self, taken: Taken, answer: Answer, queue: str | None) -> Outgoing:
        """Return the message that comes of an answer."""
        definition = self._definition
        assert isinstance(definition, WebCall)
        properties = with_headers(taken.properties, {"x-status": Long(answer.status)})
        body = answer.body
        if definition.answer_field is None:
            properties.content_type, properties.content_encoding = answer.kind or None, None
        else:
            if not isinstance(taken.body, dict):
                raise ProcessingFailed(
                    "the message's body is not a JSON object, so the web service's answer cannot "
                    "be added to it"
                )
            value = value_of(answer.body, answer.kind)
            body = encoded({**taken.body, definition.answer_field: value})
            properties.content_type, properties.content_encoding = JSON, None
        return self._to.outgoing(taken, properties, body, queue)


def _chosen(
    what: str, chooser: Expression | Template, taken: Taken, quote: Callable[[str], str] = str
) -> Any:  # noqa: ANN401 - a value of JSON
    """Return a part of the request, made for a message.

    Raises:
        ProcessingFailed, ExpressionError: it cannot be made. The text quotes no literal, which may
            be a password.
    """
    message, size_bytes = taken.given(chooser)
    try:
        if isinstance(chooser, Template):
            return chooser.of(message, size_bytes, quote)
        return chooser.of(message, size_bytes)
    except ExpressionError:
        if chooser.has_literal:
            raise ProcessingFailed(f"the expression for {what} failed on this message") from None
        raise


def _header_text(name: str, text: str) -> str:
    """Return what a request header says.

    Raises:
        ProcessingFailed: no header can say that. The error does not quote it: it may be a password.
    """
    if any(ord(one) > 255 for one in text) or not HEADER_TEXT.fullmatch(text.encode("latin-1")):
        raise ProcessingFailed(
            f"request header {name!r} contains a character that is not allowed in HTTP headers"
        )
    return text


def _quoted(text: str) -> str:
    """Return a text as a part of a URL that leads nowhere else.

    Raises:
        ProcessingFailed: it would lead upwards.
    """
    if text in {".", ".."}:
        raise ProcessingFailed(
            f"the value {text!r} cannot be inserted into the URL. In a path, '.' and '..' have a "
            "special meaning, so the request would go to the wrong place"
        )
    return quote(text, safe="")
