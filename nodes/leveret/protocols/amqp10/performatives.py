"""What the parties say: the performatives, the frames of SASL, and what is in them. Pure.

Spec: AMQP 1.0, 2.7, 2.8, 3.4, 3.5 and 5.3.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final, TypeAlias, TypeVar

from .errors import INVALID_FIELD, Failure
from .values import Described, Reader, Symbol, UByte, UInt, ULong, UShort, broken, encode

Kind: TypeAlias = type | None
"""What a field is; None: anything, or one of several."""
VALUE_BYTES: Final = 64
"""The memory that a decoded value takes in addition to its encoded size."""


class Composite:
    """A list whose places have names."""

    CODE: ClassVar[int]
    KINDS: ClassVar[tuple[Kind, ...]]
    NEEDED: ClassVar[tuple[int, ...]] = ()
    """Places of the fields that may not be missing."""
    _names: ClassVar[tuple[str, ...]]
    size_bytes = 0
    """The memory that it takes, if a client has sent it."""

    def described(self) -> Described:
        """Return it as a value, to be a part of another one."""
        fields = []
        for kind, name in zip(self.KINDS, self._names, strict=True):
            value = getattr(self, name)
            if value is not None and kind in _WRITTEN:
                fields.append(kind(value))
            else:
                fields.append(value.described() if isinstance(value, Composite) else value)
        # Empty fields at the end could be left out, but Azure's client for Event Hubs needs them.
        return Described(ULong(self.CODE), fields)

    def encode(self) -> bytes:
        """Return its octets."""
        return encode(self.described())


_WRITTEN: Final = {UByte, UShort, UInt, ULong, Symbol}
"""Types of fields that are given as Python's plain values."""

_C = TypeVar("_C", bound=type[Composite])
_BY_CODE: Final[dict[object, type[Composite]]] = {}


def _known(cls: _C) -> _C:
    """Have a class read, by its number and its name."""
    cls._names = tuple(cls.__annotations__)
    assert len(cls._names) == len(cls.KINDS)
    name = "".join(f"-{c.lower()}" if c.isupper() else c for c in cls.__name__)[1:]
    _BY_CODE[cls.CODE] = _BY_CODE[f"amqp:{name}:list"] = cls
    return cls


def read(data: bytes, at: int = 0) -> tuple[Composite, int]:
    """Return what begins at `at`, and where it ends.

    Raises:
        Failure: it is malformed, or nothing that a client may say.
    """
    reader = Reader(data)
    value, end = reader.decode(at)
    said = known(value)
    if not isinstance(said, Composite):
        raise broken(
            "the body of a frame does not begin with a performative, such as open or transfer"
        )
    said.size_bytes = end - at + VALUE_BYTES * reader.count
    return said, end


def known(value: object) -> object:
    """Return a described value as what it means, if that is known; else as it is.

    Raises:
        Failure: a field has another type, or is missing.
    """
    if not isinstance(value, Described):
        return value
    descriptor = value.descriptor
    cls = _BY_CODE.get(descriptor) if isinstance(descriptor, int | str) else None
    if cls is None:
        return value
    given = value.value
    if not isinstance(given, list) or len(given) > len(cls.KINDS):
        raise Failure(INVALID_FIELD, f"malformed {cls.__name__}", scope="connection")
    fields = []
    for place, (kind, one) in enumerate(zip(cls.KINDS, given, strict=False)):
        if one is not None and kind is not None and not isinstance(one, kind):
            raise Failure(
                INVALID_FIELD,
                f"field number {place + 1} of the structure {cls.__name__} has the wrong type",
                scope="connection",
            )
        fields.append(known(one))
    for place in cls.NEEDED:
        if place >= len(fields) or fields[place] is None:
            raise Failure(
                INVALID_FIELD,
                f"field number {place + 1} of the structure {cls.__name__} is missing",
                scope="connection",
            )
    return cls(*fields)


# The connection, its sessions and links


@_known
@dataclass(slots=True)
class Open(Composite):
    """Begins a connection."""

    CODE = 0x10
    KINDS = (str, str, UInt, UShort, UInt, None, None, None, None, dict)
    NEEDED = (0,)

    container_id: str = ""
    hostname: str | None = None
    max_frame_size: int | None = None
    channel_max: int | None = None
    idle_time_out: int | None = None
    outgoing_locales: object = None
    incoming_locales: object = None
    offered_capabilities: object = None
    desired_capabilities: object = None
    properties: dict[str, object] | None = None


@_known
@dataclass(slots=True)
class Begin(Composite):
    """Begins a session."""

    CODE = 0x11
    KINDS = (UShort, UInt, UInt, UInt, UInt, None, None, dict)
    NEEDED = (1, 2, 3)

    remote_channel: int | None = None
    next_outgoing_id: int = 0
    incoming_window: int = 0
    outgoing_window: int = 0
    handle_max: int | None = None
    offered_capabilities: object = None
    desired_capabilities: object = None
    properties: dict[str, object] | None = None


@_known
@dataclass(slots=True)
class Attach(Composite):
    """Attaches a link. role: True for who receives."""

    CODE = 0x12
    KINDS = (str, UInt, bool, UByte, UByte, None, None, dict, bool, UInt, ULong, None, None, dict)
    NEEDED = (0, 1, 2)

    name: str
    handle: int
    role: bool
    snd_settle_mode: int | None = None
    rcv_settle_mode: int | None = None
    source: object = None
    target: object = None
    unsettled: dict[object, object] | None = None
    incomplete_unsettled: bool | None = None
    initial_delivery_count: int | None = None
    max_message_size: int | None = None
    offered_capabilities: object = None
    desired_capabilities: object = None
    properties: dict[str, object] | None = None


@_known
@dataclass(slots=True)
class Flow(Composite):
    """Tells of the windows of a session, and of the credit of a link."""

    CODE = 0x13
    KINDS = (UInt, UInt, UInt, UInt, UInt, UInt, UInt, UInt, bool, bool, dict)
    NEEDED = (1, 2, 3)

    next_incoming_id: int | None = None
    incoming_window: int = 0
    next_outgoing_id: int = 0
    outgoing_window: int = 0
    handle: int | None = None
    delivery_count: int | None = None
    link_credit: int | None = None
    available: int | None = None
    drain: bool | None = None
    echo: bool | None = None
    properties: dict[str, object] | None = None


@_known
@dataclass(slots=True)
class Transfer(Composite):
    """A message, or a part of one; what follows it in its frame is `payload`."""

    CODE = 0x14
    KINDS = (UInt, UInt, bytes, UInt, bool, bool, UByte, None, bool, bool, bool)
    NEEDED = (0,)

    handle: int
    delivery_id: int | None = None
    delivery_tag: bytes | None = None
    message_format: int | None = None
    settled: bool | None = None
    more: bool | None = None
    rcv_settle_mode: int | None = None
    state: object = None
    resume: bool | None = None
    aborted: bool | None = None
    batchable: bool | None = None


@_known
@dataclass(slots=True)
class Disposition(Composite):
    """Tells what became of deliveries. role: True for who received them."""

    CODE = 0x15
    KINDS = (bool, UInt, UInt, bool, None, bool)
    NEEDED = (0, 1)

    role: bool
    first: int
    last: int | None = None
    settled: bool | None = None
    state: object = None
    batchable: bool | None = None


@_known
@dataclass(slots=True)
class Detach(Composite):
    """Detaches a link."""

    CODE = 0x16
    KINDS = (UInt, bool, None)
    NEEDED = (0,)

    handle: int
    closed: bool | None = None
    error: object = None


@_known
@dataclass(slots=True)
class End(Composite):
    """Ends a session."""

    CODE = 0x17
    KINDS = (None,)

    error: object = None


@_known
@dataclass(slots=True)
class Close(Composite):
    """Ends the connection."""

    CODE = 0x18
    KINDS = (None,)

    error: object = None


@_known
@dataclass(slots=True)
class Error(Composite):
    """Why something ends."""

    CODE = 0x1D
    KINDS = (Symbol, str, dict)
    NEEDED = (0,)

    condition: str
    description: str | None = None
    info: dict[str, object] | None = None


def error_said(failure: Failure) -> Error:
    """Return what a client is told of a failure."""
    return Error(failure.condition, failure.description, dict(failure.info) or None)


# What becomes of messages


@_known
@dataclass(slots=True)
class Accepted(Composite):
    """It is done with."""

    CODE = 0x24
    KINDS = ()


@_known
@dataclass(slots=True)
class Rejected(Composite):
    """It is not valid."""

    CODE = 0x25
    KINDS = (None,)

    error: object = None


@_known
@dataclass(slots=True)
class Released(Composite):
    """It was not looked at."""

    CODE = 0x26
    KINDS = ()


@_known
@dataclass(slots=True)
class Modified(Composite):
    """It was looked at, and is given back."""

    CODE = 0x27
    KINDS = (bool, bool, dict)

    delivery_failed: bool | None = None
    undeliverable_here: bool | None = None
    message_annotations: dict[object, object] | None = None


# The ends of a link


@_known
@dataclass(slots=True)
class Source(Composite):
    """Where messages come from."""

    CODE = 0x28
    KINDS = (None, UInt, Symbol, UInt, bool, dict, Symbol, dict, None, None, None)

    address: object = None
    durable: int | None = None
    expiry_policy: str | None = None
    timeout: int | None = None
    dynamic: bool | None = None
    dynamic_node_properties: dict[object, object] | None = None
    distribution_mode: str | None = None
    filter: dict[object, object] | None = None
    default_outcome: object = None
    outcomes: object = None
    capabilities: object = None


@_known
@dataclass(slots=True)
class Target(Composite):
    """Where messages go."""

    CODE = 0x29
    KINDS = (None, UInt, Symbol, UInt, bool, dict, None)

    address: object = None
    durable: int | None = None
    expiry_policy: str | None = None
    timeout: int | None = None
    dynamic: bool | None = None
    dynamic_node_properties: dict[object, object] | None = None
    capabilities: object = None


# SASL


@_known
@dataclass(slots=True)
class SaslMechanisms(Composite):
    """How a client may log in."""

    CODE = 0x40
    KINDS = (None,)
    NEEDED = (0,)

    mechanisms: object


@_known
@dataclass(slots=True)
class SaslInit(Composite):
    """How the client does."""

    CODE = 0x41
    KINDS = (Symbol, bytes, str)
    NEEDED = (0,)

    mechanism: str
    initial_response: bytes | None = None
    hostname: str | None = None


@_known
@dataclass(slots=True)
class SaslOutcome(Composite):
    """Whether it is logged in: 0."""

    CODE = 0x44
    KINDS = (UByte, bytes)
    NEEDED = (0,)

    code: int
    additional_data: bytes | None = None
