"""A call that has not been made yet: a task's name with arguments and options, as plain values.

A signature is a dictionary as it stands on Celery's wire, so it can be an argument of a task, be
stored, and come back by `signature`. Arguments that are given later go in front.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import deepcopy
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from .current import current_app
from .endpoint import Endpoint
from .exceptions import ImproperlyConfigured
from .keywords import also_named

if TYPE_CHECKING:
    from collections.abc import Sequence

    # What programs get is typed as they know it.
    from leveret.tasks import App, EagerResult, Task

    from .endpoint.batch import Outgoing
    from .result import AsyncResult
    from .runnable import Tasks


class Caller(Endpoint):
    """An app as signatures know it."""

    tasks: Tasks
    AsyncResult: type[AsyncResult[Any]]
    """`app.AsyncResult(id)` is the result of the task with that id."""

    @abstractmethod
    def call(
        self,
        task: Signature,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Any:
        """Call a signature, and return its result when the broker has the messages."""

    @abstractmethod
    async def call_async(
        self,
        task: Signature,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Any:
        """Do as `call`, in a task of trio or asyncio."""

    @abstractmethod
    def call_coming(
        self,
        tasks: Iterator[Any],
        body: Signature,
        args: Sequence[Any] | None,
        kwargs: Mapping[str, Any] | None,
        options: Mapping[str, Any],
    ) -> Any:
        """Call a chord while its header is made, and return its result."""

    @abstractmethod
    def frozen(self, task: Signature) -> Any:
        """Give all tasks in a signature their ids; return the result that it will have."""

    @abstractmethod
    def apply(
        self, task: Signature, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Run the call and its callbacks in this process."""

    @abstractmethod
    def outgoing(self, task: Signature, *, chain: Sequence[Mapping[str, Any]]) -> Outgoing:
        """Return the message of one task's call. chain: what comes behind it, the next one last."""


class Stamper(Protocol):
    """Stamps a signature with all that are in it: `stamps.stamp`."""

    def __call__(
        self,
        task: Signature,
        visitor: Any,
        headers: Mapping[str, Any],
        *,
        append: bool,
    ) -> None:
        """Do it. visitor: has the methods of a `StampingVisitor`, or is None."""


def item(name: str, kept_as: Callable[[Any], Any] | None = None) -> Any:
    """Return an attribute that stands in the signature's dictionary under a name."""

    def put(task: Signature, value: Any) -> None:
        task[name] = value if kept_as is None else kept_as(value)

    return property(itemgetter(name), put)


def within(place: str, name: str) -> Any:
    """Return an attribute that stands in one of the signature's dictionaries; None if it isn't."""

    def find(task: Signature) -> Any:
        return task[place].get(name)

    def put(task: Signature, value: Any) -> None:
        task[place][name] = value

    return property(find, put)


class Signature(dict[str, Any]):
    """A call of a task that hasn't been made yet: its name, arguments and options.

    Create one with `Task.s`, `Task.si`, `Task.signature` or `signature`. `task` is a task, its
    name, or a signature's dictionary.

    Examples:
        >>> from leveret.tasks import App
        >>> app = App("farm")
        >>> @app.task
        ... def add(left: int, right: int) -> int:
        ...     return left + right
        >>> partial = add.s(2)
        >>> partial(8)
        10
    """

    subtask_type: str | None = None
    is_through = False
    """Whether the task's own `apply_async` has had this call already."""

    task: str = item("task")
    """The task's name."""
    name: str = item("task")
    args: tuple[Any, ...] = item("args", tuple)
    """The positional arguments."""
    kwargs: dict[str, Any] = item("kwargs")
    """The keyword arguments."""
    options: dict[str, Any] = item("options")
    """The options of the call, as `apply_async` takes them."""
    immutable: bool = item("immutable", bool)
    """Whether it takes no further arguments."""
    id: str | None = within("options", "task_id")
    """The task's id, if it has one already."""
    parent_id: str | None = within("options", "parent_id")
    root_id: str | None = within("options", "root_id")

    def __init__(
        self,
        task: Any = None,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        type: object = None,  # noqa: A002 - Celery's name
        subtask_type: str | None = None,
        immutable: bool = False,  # noqa: FBT001, FBT002 - as in Celery
        app: Caller | None = None,
        **more: Any,
    ) -> None:
        del type, subtask_type  # the task's name, and this class, say as much
        size = None
        if not isinstance(task, str) and isinstance(task, Mapping):
            size = task.get("chord_size")
            args, kwargs, options = task.get("args"), task.get("kwargs"), task.get("options")
            immutable, task = bool(task.get("immutable")), task.get("task")
        super().__init__(
            task=getattr(task, "name", task),
            args=tuple(args or ()),
            kwargs=dict(kwargs or {}),
            options={**(options or {}), **more},
            subtask_type=self.subtask_type,
            immutable=immutable,
        )
        if size is not None:
            self["chord_size"] = size
        self._app: Any = app if app is not None else getattr(task, "_app", None)

    @classmethod
    def from_dict(cls, told: Mapping[str, Any], app: Caller | None = None) -> Signature:
        """Create a signature, chain, group or chord from its dictionary."""
        return signature(told, app=app)

    @classmethod
    def register_type(cls, name: str | None = None) -> Callable[[Any], Any]:
        """Return a class decorator: signatures of the subclass keep it when they are sent."""

        def register(kind: Any) -> Any:
            kind.subtask_type = name or kind.__name__
            register_kind(kind)
            return kind

        return register

    def read_inner(self) -> None:
        """Convert nested dictionaries to signatures."""

    # What it holds

    @property
    def app(self) -> App:
        """The app that sends the call."""
        if self._app is None:
            self._app = current_app()
        found: App = self._app
        return found

    @property
    def type(self) -> Task[..., Any, Any]:
        """The task, if it is registered here."""
        return self.app.tasks[self.task]

    def AsyncResult(self, task_id: str) -> AsyncResult[Any]:  # noqa: N802 - Celery's name
        """Return the result of a call by its id."""
        return self.app.AsyncResult(task_id)

    def reprcall(self, *args: Any, **kwargs: Any) -> str:
        """Return the call as it would be written, with further arguments."""
        said = [repr(one) for one in (*args, *self.args)]
        said += [f"{name}={value!r}" for name, value in {**self.kwargs, **kwargs}.items()]
        return f"{self.task}({', '.join(said)})"

    def __repr__(self) -> str:
        return self.reprcall()

    # Changing it

    def clone(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Self:
        """Return a copy with more arguments, in front of the others, and more options."""
        copy = deepcopy(self)
        copy.take(args, kwargs)
        if options:
            copy["options"] = {**copy.options, **options, **copy.stamps}
        return copy

    def take(self, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None) -> None:
        """Prepend arguments, unless the signature is immutable."""
        if (args or kwargs) and not self.immutable:
            self["args"] = (*(args or ()), *self.args)
            self["kwargs"] = {**self.kwargs, **(kwargs or {})}

    partial = clone

    @property
    def stamps(self) -> dict[str, Any]:
        """The options that are stamps, which no call changes, with their names."""
        names = self.options.get("stamped_headers") or ()
        return {name: self.options[name] for name in (*names, "stamped_headers") if names}

    def stamp(
        self,
        visitor: Any = None,
        append_stamps: bool = False,  # noqa: FBT001, FBT002 - as in Celery
        **headers: Any,
    ) -> None:
        """Add stamps, such as `customer="hare"`, to all tasks of the signature.

        - ``visitor` with the methods of `StampingVisitor` can add further stamps.
        """
        _stampers[-1](self, visitor, headers, append=append_stamps)

    def __deepcopy__(self, _: dict[int, Any]) -> Self:
        copy = _copied(self)
        assert isinstance(copy, type(self))
        return copy

    def __reduce__(self) -> tuple[Any, ...]:
        return signature, (dict(self),)

    def set(self, immutable: bool | None = None, **options: Any) -> Self:  # noqa: FBT001 - as in Celery
        """Set options; return it."""
        if immutable is not None:
            self.set_immutable(immutable)
        self.options.update(options)
        return self

    def set_immutable(self, immutable: bool) -> None:  # noqa: FBT001 - as in Celery
        """Set whether the signature ignores further arguments."""
        self["immutable"] = immutable

    def replace(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> Self:
        """Return a copy with other arguments or options."""
        copy = self.clone()
        if args is not None:
            copy["args"] = tuple(args)
        if kwargs is not None:
            copy["kwargs"] = dict(kwargs)
        if options is not None:
            copy["options"] = dict(options)
        return copy

    def link(self, callback: Signature) -> Signature:
        """Add a task that is called with this one's return value, and return the added task."""
        self.append_to_list_option("link", callback)
        return callback

    def link_error(self, errback: Signature) -> Any:
        """Add a task that is called if this one fails, and return the added task."""
        return self.append_to_list_option("link_error", errback)

    def append_to_list_option(self, key: str, value: Any) -> Any:
        """Add a value to an option that holds several, unless it is there; return it."""
        self.extend_list_option(key, [value])
        return value

    def extend_list_option(self, key: str, value: Any) -> None:
        """Add values to an option that holds several; one that is there stays once."""
        old = listed(self.options.get(key))
        self.options[key] = [*old, *(one for one in listed(value) if one not in old)]

    def flatten_links(self) -> list[Signature]:
        """Return this signature, and all that are called when it succeeds."""
        links = signatures(listed(self.options.get("link")), self._app)
        return [self, *(one for link in links for one in link.flatten_links())]

    def on_error(self, errback: Signature) -> Self:
        """Like `link_error`, but return this signature."""
        self.link_error(errback)
        return self

    def freeze(self, _id: str | None = None, **options: Any) -> Any:
        """Assign IDs to all tasks now, and return the future result.

        `_id` becomes the ID of that result's task, unless it has one already.
        """
        self.options.update({name: value for name, value in options.items() if value is not None})
        if _id is not None:
            self.options.setdefault("task_id", _id)
        return self.app.frozen(self)

    # Calling it

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run it here, as a function."""
        whole = self.clone(args, kwargs)
        return whole.type(*whole.args, **whole.kwargs)

    def delay(self, *args: Any, **kwargs: Any) -> Any:
        """Send the call, with further arguments in front."""
        return self.apply_async(args, kwargs)

    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        route_name: str | None = None,
        **options: Any,
    ) -> Any:
        """Send the call, with further arguments and options. Options that are None are ignored."""
        del route_name  # Celery's: routes go by the task's name
        options = {name: value for name, value in options.items() if value is not None}
        known = self.app.tasks.find(self.task)
        if known is not None and known.calls_itself:
            whole = self.clone(args, kwargs, **options)
            return known.apply_async(whole.args, whole.kwargs, **whole.options)
        if self._runs_here():
            return self.apply(args, kwargs, **options)
        return self.app.call(self, args or (), kwargs, **options)

    def _runs_here(self) -> bool:
        """Whether calls run in place, and this one can: what is known elsewhere alone is sent."""
        return bool(self.app.conf.task_always_eager) and self.app.tasks.find(self.task) is not None

    async def send(self, *args: Any, **kwargs: Any) -> Any:
        """Like `delay`, for trio or asyncio."""
        if self._runs_here():
            return self.apply(args, kwargs)
        return await self.app.call_async(self, args, kwargs)

    def apply(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> EagerResult[Any]:
        """Run the call and its callbacks in this process."""
        task = self.clone(**options) if options else self
        found: EagerResult[Any] = self.app.apply(task, args or (), kwargs)
        return found

    def __or__(self, other: object) -> Signature:  # type: ignore[override]  # no dictionary
        if not isinstance(other, Signature):
            return NotImplemented
        return _KINDS["chain"].of([self, other])

    __ior__ = __or__  # that of a dictionary would mix the two

    @classmethod
    def of(cls, tasks: Iterable[Signature]) -> Signature:
        """Return tasks one after the other; a chain knows how."""
        raise NotImplementedError

    def __invert__(self) -> Any:
        return self.apply_async().get()


def _copied(value: Any) -> Any:
    """A signature with all that are in it, each for itself: one that stands twice is two calls."""
    if isinstance(value, Signature):
        inside = {name: _copied(inner) for name, inner in value.items()}
        copy = type(value).__new__(type(value))
        dict.__init__(copy, inside)
        copy._app = value._app
        copy.is_through = value.is_through
        return copy
    if type(value) is dict:
        return {name: _copied(inner) for name, inner in value.items()}
    if type(value) in {list, tuple}:
        return type(value)(_copied(inner) for inner in value)
    return value


def listed(value: Any) -> list[Any]:
    """Return what an option holds that may be one signature or several."""
    if value is None:
        return []
    return list(value) if isinstance(value, list | tuple) else [value]


_KINDS: Final[dict[str, type[Signature]]] = {}
"""Signatures of several tasks, by their `subtask_type`; `canvas` enters them."""
_stampers: Final[list[Stamper]] = []
"""The one that there is; `app` enters it."""


@also_named(task="varies")
def signature(varies: Any, *args: Any, app: Caller | None = None, **options: Any) -> Signature:
    """Return the signature of a task that is named, or the one that plain values tell; or a copy.

    With a name the rest is as for `Signature`: `signature("add", (2, 2), {}, {"priority": 1})`.

    Raises:
        ImproperlyConfigured: they tell none.
    """
    if isinstance(varies, Signature):
        return varies.clone()
    if isinstance(varies, str) or hasattr(varies, "name"):
        return Signature(varies, *args, **{"app": app, **options})
    if not isinstance(varies, Mapping) or "task" not in varies:
        raise ImproperlyConfigured(
            f"{varies!r} is not a signature. Pass a signature such as add.s(), or a dictionary "
            "with the key 'task'"
        )
    kind = _KINDS.get(varies.get("subtask_type") or "", Signature)
    found = kind.__new__(kind)
    Signature.__init__(found, varies, app=app)
    found.read_inner()
    return found


subtask = signature


def maybe_signature(d: Any, app: Caller | None = None, clone: bool = False) -> Any:  # noqa: FBT001, FBT002 - as in Celery
    """Convert a dictionary to a signature, and leave None as it is. `clone` makes a copy."""
    if d is None or (
        not isinstance(d, Mapping | str) and not isinstance(getattr(d, "name", ""), str)
    ):
        return d  # as in Celery, a test's mock of a signature stays as it is
    found = d if isinstance(d, Signature) and not clone else signature(d, app=app)
    if app is not None:
        found._app = app
    return found


def register_kind(kind: type[Signature]) -> None:
    """Have plain values of that `subtask_type` become signatures of a class."""
    assert kind.subtask_type is not None
    _KINDS[kind.subtask_type] = kind


def register_stamper(stamper: Stamper) -> None:
    """Have `Signature.stamp` stamp by it; it must know all kinds of signatures."""
    _stampers.append(stamper)


def signatures(values: Iterable[Any], app: Caller | None = None) -> list[Signature]:
    """Return signatures for those that may stand as plain values.

    Raises:
        ImproperlyConfigured: one of them is none.
    """
    if not isinstance(values, Iterable):
        values = [values]  # which is told
    return [maybe_signature(value, app) for value in values]
