"""A task on Celery's wire: what a message of its protocol 2 says, and that of protocol 1. Pure.

The application headers say which task it is and how it is to be run; the body is
`[args, kwargs, embed]`, and `embed` says what comes behind it: callbacks, the rest of a chain, a
chord. The same `Request` is what a running task sees as `self.request`.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Mapping, Sequence
from contextvars import Context, copy_context
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, ClassVar, Final, Self, TypeVar, cast

from leveret.client import Properties

from . import content
from .exceptions import InvalidTaskError

T = TypeVar("T")

REPR_MAX: Final = 1024
"""Characters of arguments that stand in the headers, for logs and monitors."""

AGAIN: Final = "x-again"
"""Header of a task that may have been sent before, so workers check whether it has run."""
ANSWER_TO: Final = "x-answer-to"
"""Header of a task that was called alone: where its caller gets direct replies."""
POSTPONED: Final = "x-postponed"
"""Header of a message that a worker gave back until its time: how often."""

_HEADERS: Final = frozenset(
    {
        "lang",
        "task",
        "id",
        "shadow",
        "eta",
        "expires",
        "group",
        "group_index",
        "retries",
        "timelimit",
        "root_id",
        "parent_id",
        "argsrepr",
        "kwargsrepr",
        "origin",
        "ignore_result",
        "replaced_task_nesting",
        "stamped_headers",
        "stamps",
        "compression",
        "x-delay",
        AGAIN,
        ANSWER_TO,
        POSTPONED,
    }
)
"""What the protocol names; any other header is the program's own."""
_OPTIONAL: Final = (
    "shadow",
    "group",
    "parent_id",
    "replaced_task_nesting",
    "stamped_headers",
    "stamps",
)


_PROPERTIES: Final = tuple(name for name in Properties.__slots__ if not name.startswith("_"))
_OTHER_NAMES: Final = {
    "task_id": "id",
    "task_name": "task",
    "name": "task",
    "taskset": "group",
    "reply_id": "correlation_id",
}
"""Of attributes, as Celery's signals, its older versions and other libraries know them."""


class Moment(str):
    """A time as a task finds it in its call: text, as with Celery, which computes as a datetime.

    Examples:
        >>> Moment("2030-01-01T12:00:00+00:00") - datetime(2030, 1, 1, tzinfo=UTC)
        datetime.timedelta(seconds=43200)
    """

    __slots__ = ()

    @property
    def _time(self) -> datetime:
        return datetime.fromisoformat(str(self))

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # asked by who copies it
            raise AttributeError(name)
        return getattr(self._time, name)

    def __add__(self, other: Any) -> Any:
        return str(self) + other if isinstance(other, str) else self._time + other

    def __sub__(self, other: Any) -> Any:
        return self._time - (other._time if isinstance(other, Moment) else other)

    def __rsub__(self, other: datetime) -> timedelta:
        return other - self._time

    def __eq__(self, other: object) -> bool:
        return bool((self._time if isinstance(other, datetime) else str(self)) == other)

    def __hash__(self) -> int:
        return hash(str(self))

    def __lt__(self, other: Any) -> bool:
        return bool((self._time if isinstance(other, datetime) else str(self)) < other)

    def __le__(self, other: Any) -> bool:
        return self < other or bool(self == other)

    def __gt__(self, other: Any) -> bool:
        return not self <= other

    def __ge__(self, other: Any) -> bool:
        return not self < other


@dataclass(frozen=True)
class Event:
    """What a task tells monitors by `Request.tell`, in place of what comes with a state."""

    type: str
    fields: dict[str, Any]


@dataclass
class Request:
    """One call of a task: what its message says, and where it runs.

    timelimit: hard and soft limit, in seconds. chain: the tasks behind this one, the next last.
    callbacks, errbacks, chain, chord: signatures, as they stand on the wire.
    """

    task: str = ""
    id: str = ""
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    shadow: str | None = None
    eta: datetime | None = None
    expires: datetime | None = None
    group: str | None = None
    group_index: int | None = None
    retries: int = 0
    timelimit: tuple[float | None, float | None] = (None, None)
    root_id: str | None = None
    parent_id: str | None = None
    argsrepr: str = ""
    kwargsrepr: str = ""
    origin: str | None = None
    ignore_result: bool | None = False
    """None: the call does not say, and the task decides."""
    replaced_task_nesting: int = 0
    stamped_headers: list[str] | None = None
    stamps: dict[str, Any] = field(default_factory=dict)
    callbacks: list[dict[str, Any]] | None = None
    errbacks: list[dict[str, Any]] | None = None
    chain: list[dict[str, Any]] | None = None
    chord: dict[str, Any] | None = None
    headers: dict[str, Any] = field(default_factory=dict)
    """The program's own headers."""
    reply_to: str | None = None
    correlation_id: str | None = None
    priority: int = 0

    hostname: str | None = None
    """The worker that runs it."""
    delivery_info: dict[str, Any] = field(default_factory=dict)
    is_eager: bool = False
    """It runs where it was called."""
    called_directly: bool = False
    """The task was called as a function: there is no message."""
    children: list[Any] = field(default_factory=list, repr=False)
    """The results of what the task called, as plain values."""
    tell: Callable[[str, Any], None] | None = field(default=None, repr=False)
    """Tells the caller a state, with what comes with it."""
    again: BaseException | None = field(default=None, repr=False)
    """The retry that was asked for without raising it."""
    failure: tuple[str, Any] | None = field(default=None, repr=False)
    """A final state from `update_state`. It is stored if the task then raises `Ignore`."""
    added: list[Any] = field(default_factory=list, repr=False)
    """Signatures whose values the task adds to those of its chord."""
    answer_to: str | None = field(default=None, repr=False)
    """Where the caller gets the result before it is stored."""
    sent: Properties | None = field(default=None, repr=False)
    """The properties of the message."""
    is_entering: bool = False
    """The worker has called the task itself, which calls its `run`."""

    # Not a field, because copies of a request may leave the process.
    _variables = cast("Context | None", None)

    lang: ClassVar[str] = "py"
    utc: ClassVar[bool] = True
    """Times are in UTC."""
    logfile: ClassVar[None] = None
    loglevel: ClassVar[None] = None

    @property
    def properties(self) -> dict[str, Any]:
        """What the message says beside its body, by the names of AMQP clients for Python."""
        if self.sent is None:
            return {}
        found = {name: getattr(self.sent, name) for name in _PROPERTIES}
        found["application_headers"] = found.pop("headers")
        return {name: value for name, value in found.items() if value is not None}

    def __getattr__(self, name: str) -> Any:
        """Return a header of the program's own."""
        headers = self.__dict__.get("headers") or {}
        if name in _OTHER_NAMES:
            return getattr(self, _OTHER_NAMES[name])
        if name.startswith("__") or name not in headers:
            raise AttributeError(f"the task's request has no attribute or header named {name!r}")
        return headers[name]

    def keep_variables(self) -> None:
        """Remember the task's context variables for `as_the_task`."""
        self._variables = copy_context()

    def as_the_task(self, function: Callable[..., T], *args: Any) -> T:
        """Call a function with the context variables that the task had at its end.

        Tracers and handlers of `before_task_publish` read them when the next tasks are sent.
        """
        return function(*args) if self._variables is None else self._variables.run(function, *args)

    def get(self, name: str, default: object = None) -> Any:
        """Return an attribute, or a header of the program's own."""
        return getattr(self, name, default)

    def update(self, *values: Any, **more: Any) -> None:
        """Set attributes, like `dict.update`."""
        vars(self).update(*values, **more)

    def clear(self) -> None:
        """Reset all attributes."""
        vars(self).clear()
        self.update(vars(Request()))

    def as_execution_options(self) -> dict[str, Any]:
        """Return the options of a call that is like this one."""
        hard, soft = self.timelimit
        return {
            "task_id": self.id,
            "root_id": self.root_id,
            "parent_id": self.parent_id,
            "group_id": self.group,
            "group_index": self.group_index,
            "shadow": self.shadow,
            "chord": self.chord,
            "chain": self.chain,
            "link": self.callbacks,
            "link_error": self.errbacks,
            "expires": self.expires,
            "soft_time_limit": soft,
            "time_limit": hard,
            "headers": self.headers,
            "retries": self.retries,
            "reply_to": self.reply_to,
            "replaced_task_nesting": self.replaced_task_nesting,
            "stamped_headers": self.stamped_headers,
            **self.stamps,
        }

    def copy(self, **changes: object) -> Self:
        """Return the same request with changes."""
        values = {one.name: getattr(self, one.name) for one in fields(self)}
        return type(self)(**{**values, **changes})


def encode(
    request: Request,
    *,
    serializer: str = "json",
    compression: str | None = None,
    delivery_mode: int = 2,
    now: datetime,
    more: Mapping[str, Any] | None = None,
) -> tuple[Properties, bytes]:
    """Return the message of a call, in protocol 2.

    now: what an `eta` is counted from for the broker, which holds the message back until then. It
    is not told of `expires`: it would drop the message without a word, and the caller would wait.
    more: further properties of the message, such as `app_id`.

    Raises:
        TypeError, ValueError, ImproperlyConfigured: an argument has no form in the serializer.
    """
    kind, encoding, body = content.encode(body_of(request), serializer)
    headers: dict[str, Any] = {
        **request.headers,
        "lang": "py",
        "task": request.task,
        "id": request.id,
        "retries": request.retries,
        "root_id": request.root_id or request.id,
        "argsrepr": request.argsrepr or shortened(tuple(request.args)),
        "kwargsrepr": request.kwargsrepr or shortened(dict(request.kwargs)),
        "origin": request.origin,
        "ignore_result": request.ignore_result,
    }
    # What says nothing is left out: a header costs either side more than most functions do.
    for name in _OPTIONAL:
        value = getattr(request, name)
        if value:
            headers[name] = value
    if request.group_index is not None:
        headers["group_index"] = request.group_index
    if request.eta is not None:
        headers["eta"] = _told(request.eta)
    if request.expires is not None:
        headers["expires"] = _told(request.expires)
    if request.timelimit != (None, None):
        headers["timelimit"] = list(request.timelimit)
    if compression:
        headers["compression"], body = content.compress(body, compression)
    if request.eta is not None and request.eta > now:
        headers["x-delay"] = _ms(request.eta - now)
    properties = Properties(
        content_type=kind,
        content_encoding=encoding,
        headers=headers,
        delivery_mode=delivery_mode,
        priority=request.priority,
        correlation_id=request.correlation_id or request.id,
        reply_to=request.reply_to or "",
        **(more or {}),
    )
    return properties, body


def body_of(request: Request) -> list[Any]:
    """Return the body of a task's message, before it is serialized."""
    embed = {
        "callbacks": request.callbacks,
        "errbacks": request.errbacks,
        "chain": request.chain,
        "chord": request.chord,
    }
    return [request.args, request.kwargs, embed]


def silent_headers() -> dict[str, Any]:
    """Return the headers that `encode` leaves out where they say nothing, for who expects them."""
    return {
        **dict.fromkeys(("shadow", "eta", "expires", "group", "group_index", "parent_id")),
        "timelimit": [None, None],
        "replaced_task_nesting": 0,
        "stamped_headers": None,
        "stamps": {},
    }


def decode(properties: Properties, body: bytes, accept: frozenset[str]) -> Request:
    """Return the call that a message is, of either protocol.

    accept: the content types that are read.

    Raises:
        ContentDisallowed: its content type is not accepted.
        InvalidTaskError: it is no task.
    """
    headers: dict[str, Any] = properties.headers or {}
    if "compression" in headers:
        body = content.decompress(body, str(headers["compression"]))
    told = content.decode(properties.content_type, body, accept)
    if "task" not in headers:
        return _protocol_1(properties, told)
    if not isinstance(told, (list, tuple)) or len(told) not in {2, 3}:
        raise InvalidTaskError("the body of a task must be [args, kwargs, embed]")
    args, kwargs = told[0], told[1]
    embed = (told[2] if len(told) == 3 else None) or {}
    if not isinstance(args, (list, tuple)) or not isinstance(kwargs, dict):
        raise InvalidTaskError("a task's args must be a list, and its kwargs must be a dictionary")
    if not isinstance(embed, dict):
        raise InvalidTaskError(
            "the body of a task message must be [args, kwargs, embed], and its third item must "
            "be a dictionary"
        )
    id_ = str(headers.get("id") or properties.correlation_id or "")
    request = Request(str(headers["task"]), id_, list(args), kwargs)
    request.ignore_result = None
    for name, value in headers.items():
        if name not in _HEADERS:
            request.headers[name] = value
        elif value is not None and (read := _READ.get(name)) is not None:
            setattr(request, read[0], value if read[1] is None else read[1](value))
    request.callbacks, request.errbacks = embed.get("callbacks"), embed.get("errbacks")
    request.chain, request.chord = embed.get("chain"), embed.get("chord")
    return _addressed(request, properties)


def _protocol_1(properties: Properties, told: object) -> Request:
    """A message of Celery before 4: all of it is in the body."""
    if not isinstance(told, dict) or "task" not in told or "id" not in told:
        raise InvalidTaskError("the message does not contain the name of a task")
    args, kwargs = told.get("args") or [], told.get("kwargs") or {}
    if not isinstance(args, list | tuple) or not isinstance(kwargs, dict):
        raise InvalidTaskError("a task's args must be a list, and its kwargs must be a dictionary")
    request = Request(
        task=str(told["task"]),
        id=str(told["id"]),
        args=list(args),
        kwargs=kwargs,
        eta=_time(told.get("eta"), "eta"),
        expires=_time(told.get("expires"), "expires"),
        group=told.get("taskset") or told.get("group"),
        retries=int(told.get("retries") or 0),
        timelimit=_limits(told.get("timelimit")),
        callbacks=told.get("callbacks"),
        errbacks=told.get("errbacks"),
        chord=told.get("chord"),
    )
    return _addressed(request, properties)


def _addressed(request: Request, properties: Properties) -> Request:
    if not request.id:
        raise InvalidTaskError("the task has no id")
    request.root_id = request.root_id or request.id
    request.reply_to = properties.reply_to or None
    request.correlation_id = properties.correlation_id or request.id
    request.priority = properties.priority or 0
    request.sent = properties
    for name, value in request.headers.items():  # as in Celery, `vars(request)` has them, too
        if not hasattr(Request, name) and name not in _OTHER_NAMES:
            vars(request).setdefault(name, value)
    return request


_SHORT: Final = frozenset({int, float, bool, type(None)})
_outline = reprlib.Repr()
_outline.maxlevel = 4
_outline.maxtuple = _outline.maxlist = _outline.maxdict = _outline.maxset = 64
_outline.maxstring = _outline.maxlong = _outline.maxother = REPR_MAX


def shortened(value: object, most: int = REPR_MAX) -> str:
    """Return how a value is written in Python, cut to `most` characters.

    What is long is not written out first: an argument may have megabytes.
    """
    text = repr(value) if _is_flat(value) else _outline.repr(value)
    return text if len(text) <= most else text[: most - 3] + "..."


def _is_flat(value: Any) -> bool:
    """Whether a value is a short tuple or dictionary of short, plain values."""
    kind = type(value)
    if (kind is not tuple and kind is not dict) or len(value) > _outline.maxtuple:
        return False
    for one in value if kind is tuple else (*value, *value.values()):
        if type(one) is str:
            if len(one) > 200:
                return False
        elif type(one) not in _SHORT or (type(one) is int and one.bit_length() > 128):
            return False
    return True


def in_utc(moment: datetime) -> datetime:
    """Return a time in UTC; one that names no zone is in UTC already, as on the wire."""
    return moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment.astimezone(UTC)


def moment(name: str, said: Any, now: datetime) -> datetime | None:
    """Return the time that somebody means by seconds from now, or by a time; UTC without a zone.

    Raises:
        ValueError: it is neither.
    """
    if said is None:
        return None
    if isinstance(said, timedelta):
        return now + said
    try:
        if not isinstance(said, datetime | str):
            return now + timedelta(seconds=float(said))
        return in_utc(said if isinstance(said, datetime) else _read(said, now))
    except (TypeError, ValueError, OverflowError):
        raise ValueError(
            f"{name} must be either a delay in seconds or a time such as 2030-01-01T12:00, not "
            f"{said!r}"
        ) from None


def _read(text: str, now: datetime) -> datetime:
    try:
        return now + timedelta(seconds=float(text))
    except ValueError:
        return datetime.fromisoformat(text.strip())


def _told(moment: datetime) -> str:
    return in_utc(moment).isoformat()


def _time(told: object, name: str) -> datetime | None:
    if told is None:
        return None
    try:
        found = told if isinstance(told, datetime) else datetime.fromisoformat(str(told))
    except ValueError:
        raise InvalidTaskError(
            f"the task's field {name} is not a valid date and time: {told!r}"
        ) from None
    return cast("datetime", Moment(_told(found)))


def _limits(told: object) -> tuple[float | None, float | None]:
    if isinstance(told, list | tuple) and len(told) == 2:
        return told[0], told[1]
    return None, None


def _ms(span: timedelta) -> int:
    # Up: a task must not run before its time.
    return -(-span // timedelta(milliseconds=1))


_READ: Final[dict[str, tuple[str, Callable[[Any], Any] | None]]] = {
    **{
        name: (name, None)
        for name in ("shadow", "group", "group_index", "root_id", "parent_id", "origin")
    },
    **{
        name: (name, None)
        for name in ("argsrepr", "kwargsrepr", "ignore_result", "stamped_headers", "stamps")
    },
    **{name: (name, lambda told: int(told or 0)) for name in ("retries", "replaced_task_nesting")},
    **{name: (name, partial(_time, name=name)) for name in ("eta", "expires")},
    "timelimit": ("timelimit", _limits),
    ANSWER_TO: ("answer_to", None),
}
"""For each header: the attribute of the request, and the function that converts the value."""
