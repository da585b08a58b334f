"""What a processor's definition may say: a JSON object, checked when it is set. Pure.

The names of source and destination are those of RabbitMQ's shovels.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec

from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import SHORTSTR_MAX
from leveret.broker.arguments import decode_arguments
from leveret.broker.routing.binding_checks import check_binding
from leveret.broker.stream_arguments import is_stream
from leveret.catalog.model import Exchange, Queue

from .expressions import Expression, ExpressionError, Template

PREFETCH: Final = 100
PARTS: Final = 1_000
AT_ONCE: Final = 10
"""Calls of a web service."""
DELAY_MAX_S: Final = 60.0
KEY_GROWTH_MAX: Final = 16
"""Of the expressions of an aggregate, which are done for each part between other things."""

URL: Final = re.compile(
    r"(?P<scheme>https?)://(?:\[(?P<address>[0-9a-fA-F:.]+)\]|(?P<name>[^\s/?#{}@:\[\]\\]+))"
    r"(?::(?P<port>[0-9]{1,5}))?(?P<target>(?:[/?#].*)?)",
    re.IGNORECASE,
)
HEADER_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
OWN_HEADERS: Final = frozenset(
    {"host", "connection", "content-length", "transfer-encoding", "upgrade", "expect", "te"}
)
"""What says where a request goes, and where it ends."""

ELSEWHERE: Final = frozenset(
    {
        *("src-queue", "src-exchange", "src-exchange-key", "src-prefetch-count", "failed-queue"),
        *("within-s", "timeout-s", "attempts", "retry-delay-s"),
        *("breaker-failures", "breaker-pause-s"),
    }
)
"""Settings that change nothing in what is made of a message."""

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
Key = Annotated[str, msgspec.Meta(max_length=4096)]
Prefetch = Annotated[int, msgspec.Meta(ge=1, le=10_000)]


class DefinitionError(ValueError):
    """It is no definition of a processor; the text says why."""


class Definition(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    rename="kebab",
    forbid_unknown_fields=True,
    omit_defaults=True,
    tag_field="type",
):
    """What all processors have."""

    src_queue: Name | None = None
    src_exchange: Name | None = None
    src_exchange_key: Name | None = None
    """From an exchange it takes by a queue of its own."""
    src_prefetch_count: Prefetch = PREFETCH
    dest_queue: Name | None = None
    dest_exchange: Name | None = None
    dest_exchange_key: Key | None = None
    """A template; None: the message's own key."""
    failed_queue: Name | None = None
    """None: one with the processor's name, see `Names`."""

    @property
    def needs_destination(self) -> bool:
        """Whether it always publishes."""
        return True

    def check(self) -> None:
        """Accept or refuse what the types alone do not tell.

        Raises:
            DefinitionError, ExpressionError: it cannot be.
        """
        if (self.src_queue is None) == (self.src_exchange is None):
            raise DefinitionError(
                "a processor needs exactly one source: set either src-queue or src-exchange"
            )
        if self.src_exchange is None and self.src_exchange_key is not None:
            raise DefinitionError("src-exchange-key is set, but src-exchange is missing")
        if self.dest_queue is not None and self.dest_exchange is not None:
            raise DefinitionError(
                "a processor can have only one destination: set either dest-queue or "
                "dest-exchange, not both"
            )
        if self.dest_exchange is None and self.dest_exchange_key is not None:
            raise DefinitionError("dest-exchange-key is set, but dest-exchange is missing")
        if self.needs_destination and self.dest_queue is None and self.dest_exchange is None:
            raise DefinitionError(
                "a processor of this type needs a destination: set dest-queue or dest-exchange"
            )
        if self.src_queue is not None and self.src_queue in {self.dest_queue, self.failed_queue}:
            raise DefinitionError(
                f"the processor would publish to {self.src_queue!r}, which is its own source "
                "queue. Messages would loop forever, so choose another queue"
            )
        if self.dest_exchange_key is not None:
            Template(self.dest_exchange_key)


class Transform(Definition, frozen=True, kw_only=True, tag="transform"):
    """Chooses, renames and sets what a message has."""

    body: str | None = None
    """An expression; None: the body stays."""
    headers: str | None = None
    """An expression that gives an object: these are set, and those that are null taken away."""

    def check(self) -> None:
        """See `Definition`."""
        super().check()
        for text in (self.body, self.headers):
            if text is not None:
                Expression(text)


class Split(Definition, frozen=True, kw_only=True, tag="split"):
    """Makes a message of each element."""

    elements: str | None = None
    """An expression that gives an array; None: the body is one, or has lines."""

    def check(self) -> None:
        """See `Definition`."""
        super().check()
        if self.elements is not None:
            Expression(self.elements)


class Aggregate(Definition, frozen=True, kw_only=True, tag="aggregate"):
    """Makes one message of parts that belong together."""

    src_prefetch_count: Prefetch = PARTS
    """Parts that wait for others."""
    by: str = 'headers."x-part-of"'
    """Expressions: what the parts of one message have in common, the number of a part, and how many
    there are. Those of what a split made."""
    number: str = 'headers."x-part-number"'
    total: str = 'headers."x-part-count"'
    count: Annotated[int, msgspec.Meta(ge=1)] | None = None
    size_bytes: Annotated[int, msgspec.Meta(ge=1)] | None = None
    within_s: Annotated[float, msgspec.Meta(gt=0, le=86_400)] = 600.0
    """From the first part on."""
    incomplete_queue: Name | None = None
    """Where goes what is not complete by then; None: where all goes."""
    format: Literal["json", "lines"] = "json"

    def check(self) -> None:
        """See `Definition`."""
        super().check()
        for text in (self.by, self.number, self.total):
            if Expression(text).growth > KEY_GROWTH_MAX:
                raise DefinitionError(
                    f"the expression {text!r} is too complex for an aggregate processor; use a "
                    "simpler expression"
                )
        if self.src_queue is not None and self.src_queue == self.incomplete_queue:
            raise DefinitionError(
                f"the processor would publish to {self.src_queue!r}, which is its own source "
                "queue. Messages would loop forever, so choose another queue"
            )


class Web(Definition, frozen=True, kw_only=True):
    """What has to do with a web service."""

    src_prefetch_count: Prefetch = AT_ONCE
    """Calls at once."""
    url: str
    """A template behind the host."""
    method: Literal["GET", "POST", "PUT", "PATCH", "DELETE"] = "POST"
    request_headers: dict[str, str] = {}
    """Templates."""
    request_body: str | None = None
    """An expression, sent as JSON; None: the message's body as it is."""
    timeout_s: Annotated[float, msgspec.Meta(ge=0.01, le=600)] = 10.0
    """Of a whole call."""
    attempts: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 5
    retry_delay_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = 1.0
    """Before the second attempt; it doubles with each further one, up to `DELAY_MAX_S`."""
    breaker_failures: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 5
    """So many failures in a row, and nothing is called for a while."""
    breaker_pause_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = 30.0

    def check(self) -> None:
        """See `Definition`."""
        super().check()
        split_url(self.url)
        for name, text in self.request_headers.items():
            if not HEADER_NAME.fullmatch(name) or name.lower() in OWN_HEADERS:
                raise DefinitionError(f"a processor cannot set the request header {name!r}")
            Template(text)
        if self.request_body is not None:
            Expression(self.request_body)


class WebCall(Web, frozen=True, kw_only=True, tag="web-call"):
    """Asks a web service, and publishes what it answers."""

    answer_field: Name | None = None
    """The answer becomes this field of the message's body; None: it becomes the body."""
    status_queues: dict[str, Name] = {}
    """Where answers with other statuses than 2xx go: "404", or "4xx"."""

    def check(self) -> None:
        """See `Definition`."""
        super().check()
        for status in self.status_queues:
            if not re.fullmatch("[1-5]([0-9]{2}|xx)", status):
                raise DefinitionError(
                    f'an HTTP status must look like "404" or "4xx", not {status!r}'
                )


class WebHook(Web, frozen=True, kw_only=True, tag="web-hook"):
    """Tells a web service of each message."""

    secret: str | None = None
    """By which what is sent is signed."""

    @property
    def needs_destination(self) -> bool:
        return False

    def check(self) -> None:
        """See `Definition`."""
        super().check()
        if self.dest_queue is not None or self.dest_exchange is not None:
            raise DefinitionError(
                "a web-hook processor cannot have dest-queue or dest-exchange. If you need a "
                "destination, use the type web-call"
            )
        if self.secret is not None:
            key_of(self.secret)


AnyDefinition = Transform | Split | Aggregate | WebCall | WebHook


class Url(NamedTuple):
    """The parts of a web call's URL; the last one is a template."""

    scheme: str
    host: str
    port: int
    target: str

    @property
    def authority(self) -> str:
        """Host and port as a request names them."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        default = {"http": 80, "https": 443}[self.scheme]
        return host if self.port == default else f"{host}:{self.port}"


def split_url(url: str) -> Url:
    """Return the parts of a URL, in which all up to the path is fixed.

    Raises:
        DefinitionError, ExpressionError: it is none.
    """
    found = URL.fullmatch(url.strip())
    shown = "this" if "@" in url else repr(url)  # a password stands before an @
    if found is None:
        raise DefinitionError(
            f"{shown} is not a valid URL. Write a URL such as https://api.example.com/items, "
            "without a password and without placeholders in the host name"
        )
    scheme = found["scheme"].lower()
    port = int(found["port"] or (443 if scheme == "https" else 80))
    try:
        host = (found["name"] or found["address"]).encode("idna").decode().lower()
    except UnicodeError:
        host = ""
    if not host or not 0 < port < 65_536:
        raise DefinitionError(
            f"{shown} has an invalid host name, or a port outside the range 1 to 65535"
        )
    target = found["target"].partition("#")[0]
    Template(target)
    return Url(scheme, host, port, target if target.startswith("/") else f"/{target}")


def key_of(secret: str) -> bytes:
    """Return the key that a secret of the Standard Webhooks stands for.

    Raises:
        DefinitionError: it is none.
    """
    try:
        key = base64.b64decode(secret.removeprefix("whsec_"), validate=True)
    except binascii.Error:
        key = b""
    if not secret.startswith("whsec_") or not 24 <= len(key) <= 64:
        raise DefinitionError(
            'a secret must consist of "whsec_" followed by 24 to 64 bytes in base64. To create '
            'one, run: echo "whsec_$(openssl rand -base64 32)"'
        )
    return key


def read_definition(value: object) -> AnyDefinition:
    """Return the definition that a JSON value is, or the JSON text of one.

    Raises:
        DefinitionError: it is none; the text says why.
    """
    if isinstance(value, str):
        try:
            value = json.loads(value.removeprefix("\ufeff"))
        except (ValueError, RecursionError) as error:
            raise DefinitionError(f"the definition is not valid JSON: {error}") from None
    if not isinstance(value, dict):
        raise DefinitionError('a definition must be a JSON object, such as {"type": "split", …}')
    try:
        # Not strict: a number may be quoted.
        definition: AnyDefinition = msgspec.convert(value, type=AnyDefinition, strict=False)
        definition.check()
    except msgspec.ValidationError as error:
        raise DefinitionError(_in_words(str(error), value)) from None
    except ExpressionError as error:
        raise DefinitionError(str(error)) from None
    return definition


def check_name(name: str) -> None:
    """Accept or refuse the name of a processor.

    Raises:
        DefinitionError: it cannot be one.
    """
    if not name.strip() or len(failed_queue(name, Definition()).encode()) > SHORTSTR_MAX:
        raise DefinitionError("a processor's name must be 1 to 238 bytes long")


def write_definition(definition: AnyDefinition) -> bytes:
    """Return a definition for the catalog; equal ones give equal octets."""
    return msgspec.json.encode(definition, order="sorted")


def what_is_made(octets: bytes) -> bytes:
    """Return what a stored definition says of the messages that are published."""
    plain = msgspec.json.decode(octets, type=dict[str, Any])
    return msgspec.json.encode(
        {name: one for name, one in plain.items() if name not in ELSEWHERE}, order="sorted"
    )


@lru_cache(maxsize=1024)
def stored_definition(octets: bytes) -> AnyDefinition:
    """Return the definition that the catalog keeps as `octets`.

    Raises:
        DefinitionError: a later program wrote it, or another one.
    """
    return read_definition(octets.decode())


def unfit(queue: Queue) -> str | None:
    """Return why no processor can take from a queue; None: one can."""
    if queue.exclusive:
        return (
            f"queue {queue.name!r} is exclusive, so only the connection that declared it can use it"
        )
    if is_stream(queue):
        return f"queue {queue.name!r} is a stream, and processors cannot take messages from streams"
    return None


def unbindable(exchange: Exchange, definition: Definition) -> str | None:
    """Return why an exchange takes no binding with the key of a definition; None: it does."""
    try:
        check_binding(exchange.type, decode_arguments(exchange.arguments), key_from(definition), {})
    except AmqpError as error:
        return f"exchange {exchange.name!r} does not accept src-exchange-key: {error}"
    return None


def key_from(definition: Definition) -> str:
    """Return the key by which the exchange is bound that a processor takes from."""
    return "#" if definition.src_exchange_key is None else definition.src_exchange_key


def own_queue(name: str) -> str:
    """Return the queue by which a processor takes from an exchange."""
    return f"processor.{name}"


def plan_queue(name: str) -> str:
    """Return the queue where an aggregate writes down what it is about to do."""
    return f"processor.{name}.plan"


def failed_queue(name: str, definition: Definition) -> str:
    """Return the queue where the messages go of which a processor can make nothing."""
    return definition.failed_queue or f"processor.{name}.failed"


def source_queue(name: str, definition: Definition) -> str:
    """Return the queue from which a processor takes."""
    return definition.src_queue or own_queue(name)


def _in_words(text: str, value: dict[str, Any]) -> str:
    """Return what msgspec says, with what there is to choose from."""
    kinds = {kind.__struct_config__.tag: kind for kind in AnyDefinition.__args__}
    if value.get("type") not in kinds:
        return f"type must be one of {', '.join(sorted(map(str, kinds)))}"
    if "unknown field" in text:
        known = kinds[value["type"]].__struct_encode_fields__
        return f"{text}; the possible fields are {', '.join(sorted(known))}"
    return text.replace("`", "'")
