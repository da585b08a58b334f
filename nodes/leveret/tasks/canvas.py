"""Signatures of several tasks: chains, groups and chords. See `planning` for how they are sent.

Options of such a signature that are about its end (callbacks, its place in a chord) are given to
its last task, the others to its first ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from .exceptions import ImproperlyConfigured
from .keywords import also_named
from .signature import (
    Signature,
    listed,
    maybe_signature,
    register_kind,
    signature,
    signatures,
    subtask,
    within,
)

if TYPE_CHECKING:
    from leveret.tasks import Task

    from .signature import Caller

__all__ = [
    "Signature",
    "chain",
    "chord",
    "chunks",
    "group",
    "maybe_signature",
    "signature",
    "subtask",
    "xmap",
    "xstarmap",
]

OF_THE_END: Final = frozenset({"link", "chord", "group_id", "group_index"})
OF_ALL: Final = frozenset(
    {"link_error", "reply_to", "root_id", "ignore_result", "replaced_task_nesting"}
)
OF_ITS_OWN: Final = frozenset({"task_id", "group_id"})
"""Options of a group that its members don't get when they take its place."""


def split(
    options: Mapping[str, Any], names: frozenset[str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return options of those names, and the others."""
    inside = {name: value for name, value in options.items() if name in names}
    return inside, {name: value for name, value in options.items() if name not in names}


def given(step: Signature, options: Mapping[str, Any]) -> Signature:
    """Return a step with more options; callbacks are added to those that it has."""
    for name, value in options.items():
        if name == "link":
            step.extend_list_option(name, value)
        elif name == "link_error":
            for errback in listed(value):
                step.link_error(errback)
        elif value is not None:
            step.options[name] = value
    return step


class _Several(Signature):
    """A signature of several tasks."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call them; a signature of several is no function."""
        return self.apply_async(args, kwargs)

    def apply(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Any:
        """Run the tasks in this process, one after the other. Return None if there are none."""
        return self.app.apply(self.clone(**options), args or (), kwargs)

    def _runs_here(self) -> bool:
        # For no tasks no worker is needed.
        return bool(self.app.conf.task_always_eager) or self.kwargs.get("tasks") == []

    @property
    def type(self) -> Task[..., Any, Any]:
        raise ImproperlyConfigured("chains, groups and chords have no attribute 'type'")


class chain(_Several):  # noqa: N801 - Celery's name
    """Tasks that run one after the other. Each gets the return value of the previous one.

    `chain(a, b)` is the same as `a | b`. A group that is followed by a task becomes a chord.

    Examples:
        >>> chain(signature("add", (2, 2)), signature("mul", (8,)))
        add(2, 2) | mul(8)
    """

    subtask_type = "chain"
    tasks: list[Signature] = within("kwargs", "tasks")
    """The steps, as they were given."""

    def __new__(cls, *tasks: Any, **options: Any) -> Any:
        is_one = len(tasks) == 1 and isinstance(tasks[0], Signature)
        if cls is not chain or options or is_one or not tasks:
            return super().__new__(cls)
        return cls.of(_several(tasks))

    def __init__(self, *tasks: Any, app: Caller | None = None, **options: Any) -> None:
        if not self:  # `__new__` may have made all of it
            steps = _several(tasks)
            app = app or _app_of(steps)
            super().__init__("celery.chain", (), {"tasks": steps}, options, app=app)

    @classmethod
    def of(cls, tasks: Iterable[Signature]) -> Signature:
        """Return tasks one after the other: what `|` gives."""
        steps = cls._just(list(tasks)).steps()
        if len(steps) == 1 and isinstance(steps[0], group | chord) and not steps[0].options:
            return steps[0]
        return cls._just(steps)

    @classmethod
    def _just(cls, steps: list[Signature]) -> chain:
        made: chain = super().__new__(cls)
        Signature.__init__(made, "celery.chain", (), {"tasks": steps}, app=_app_of(steps))
        return made

    def unchained(self) -> list[Signature]:
        """Return copies of the steps, with the options of the chain."""
        steps = [task.clone() for task in self.tasks]
        if steps:
            share(steps, self.options)
            steps[0].take(self.args, None)
        return steps

    def read_inner(self) -> None:
        """Convert nested dictionaries to signatures."""
        self.tasks = signatures(self.tasks, self._app)

    def steps(self) -> list[Signature]:
        """The steps as they are sent: none is a chain, and only the last one may be a group."""
        steps: list[Signature] = []
        for task in self.tasks:
            _add(steps, task)
        return steps

    def __repr__(self) -> str:
        return " | ".join(repr(task) for task in self.tasks)


class group(_Several):  # noqa: N801 - Celery's name
    """Tasks that run in parallel. The result is the list of their return values.

    - `group inside a group is merged into the outer one.

    Examples:
        >>> group(signature("add", (number, number)) for number in range(2))
        group(add(0, 0), add(1, 1))
    """

    subtask_type = "group"
    tasks: list[Signature] = within("kwargs", "tasks")
    """The members, as they were given."""

    def __init__(self, *tasks: Any, app: Caller | None = None, **options: Any) -> None:
        if len(tasks) == 1 and isinstance(tasks[0], group):
            tasks = (tasks[0].tasks,)
        members = _several(tasks)
        super().__init__(
            "celery.group", (), {"tasks": members}, options, app=app or _app_of(members)
        )

    def read_inner(self) -> None:
        """Convert nested dictionaries to signatures."""
        self.tasks = signatures(self.tasks, self._app)

    @property
    def id(self) -> str | None:
        """The group's id, if it has one already."""
        return self.options.get("task_id") or self.options.get("group_id")

    @id.setter  # noqa: A003 - the one above
    def id(self, value: str | None) -> None:
        self.options["task_id"] = value

    def __call__(self, *args: Any, **options: Any) -> Any:
        """Call all of them; named arguments are options, such as `countdown`."""
        return self.apply_async(args, **options)

    def __or__(self, other: object) -> Signature:  # type: ignore[override]  # no dictionary
        if not isinstance(other, Signature):
            return NotImplemented
        return chord(self, other, args=self.args)

    __ior__ = __or__  # type: ignore[assignment]  # that of a dictionary would mix the two

    def __len__(self) -> int:
        return len(self.tasks)

    def __bool__(self) -> bool:
        return True

    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        route_name: str | None = None,
        **options: Any,
    ) -> Any:
        """Call all tasks of the group.

        Raises:
            TypeError: you passed callbacks, which would be ambiguous. Use a chord.
        """
        if options.get("link") is not None:
            raise TypeError("Cannot add link to group: use a chord")
        if options.get("link_error") is not None:
            raise TypeError("Cannot add link to group: do that on individual tasks")
        return super().apply_async(args, kwargs, route_name, **options)

    @also_named(sig="callback")
    def link(self, callback: Signature) -> Signature:
        """Add a task that is called once, without a value, when the first member succeeds."""
        return self.tasks[0].link(callback.clone().set(immutable=True))

    @also_named(sig="errback")
    def link_error(self, errback: Signature) -> tuple[Signature, ...]:
        """Add a task that is called for each member that fails."""
        return tuple(task.link_error(maybe_signature(errback, clone=True)) for task in self.tasks)

    def set_immutable(self, immutable: bool) -> None:  # noqa: FBT001 - as in Celery
        """Set whether the members ignore further arguments."""
        for task in self.tasks:
            task.set_immutable(immutable)

    def skew(self, start: float = 1.0, stop: float | None = None, step: float = 1.0) -> group:
        """Delay the first member by `start` seconds, and each further one by `step` more."""
        countdown = start
        for task in self.tasks:
            task.options["countdown"] = countdown
            countdown += step
            if stop is not None and countdown >= stop:
                countdown = start
        return self

    def __repr__(self) -> str:
        return f"group({', '.join(repr(task) for task in self.tasks)})"


class chord(_Several):  # noqa: N801 - Celery's name
    """A group (the header), followed by a task (the body) that gets the group's results.

    You can also pass the body in the call: `chord(header)(body)`.

    Examples:
        >>> chord([signature("add", (1, 1))], signature("tsum"))
        chord([add(1, 1)], tsum())
    """

    subtask_type = "chord"
    body: Signature = within("kwargs", "body")
    """The task that gets the header's results."""

    def __init__(
        self,
        header: Any,
        body: Any = None,
        task: str = "celery.chord",
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        app: Caller | None = None,
        **options: Any,
    ) -> None:
        is_coming = isinstance(header, Iterator)
        if isinstance(header, group | chain):
            members = header.tasks
        else:
            members = [] if is_coming else [one.clone() for one in _several((header,))]
        body = maybe_signature(body)
        said = {"kwargs": {}, **(kwargs or {}), "header": members, "body": body}
        app = app or _app_of([*members, *([] if body is None else [body])])
        super().__init__(task, args, said, options, app=app)
        if is_coming:
            self._coming = header
            self.__class__ = _ComingChord

    @property
    def tasks(self) -> list[Signature]:
        """The members of the header."""
        header: Any = self.kwargs["header"]
        return header.tasks if isinstance(header, group) else header

    @tasks.setter
    def tasks(self, header: Any) -> None:
        self.kwargs["header"] = header

    def read_inner(self) -> None:
        """Convert nested dictionaries to signatures."""
        header = self.kwargs["header"]
        if isinstance(header, Mapping):
            header = header["kwargs"]["tasks"]
        self.kwargs["header"] = signatures(header, self._app)
        self.body = maybe_signature(self.body, self._app)

    def __call__(self, body: Any = None, **options: Any) -> Any:
        """Call the header, and then the body: one that is given here, or that it has."""
        if body is None:
            return self.apply_async(**options)
        whole = self.clone()
        whole.body = maybe_signature(body, clone=True)
        return whole.apply_async(**options)

    def link(self, callback: Signature) -> Signature:
        """Add a task that is called with the body's return value."""
        return self.body.link(callback)

    def link_error(self, errback: Signature) -> Signature:
        """Add a task that is called if the body or the header fails.

        With `task_allow_error_cb_on_chord_header`, it is also called for each failed member.
        """
        of_all = self.app.conf.task_allow_error_cb_on_chord_header
        for task in self.tasks:
            if of_all or isinstance(task, chord):
                task.link_error(maybe_signature(errback, clone=True))
        self.body.link_error(errback)
        return errback

    def set_immutable(self, immutable: bool) -> None:  # noqa: FBT001 - as in Celery
        """Set whether the header's members ignore further arguments."""
        for task in self.tasks:
            task.set_immutable(immutable)

    def __repr__(self) -> str:
        return f"chord([{', '.join(repr(task) for task in self.tasks)}], {self.body!r})"


class _ComingChord(chord):
    """A chord whose header is a generator that nobody has read; it is one like others once read.

    So the first tasks are called before the last ones are made.
    """

    _coming: Iterator[Any]

    def _read(self) -> chord:
        self.__class__ = chord  # type: ignore[assignment]  # it has no more than that
        self.tasks.extend(signatures(self._coming))
        self._app = self._app or _app_of(self.tasks)
        return self

    def __getitem__(self, key: str) -> Any:
        return self._read()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._read())

    def __eq__(self, other: object) -> bool:
        return self._read() == other

    __hash__ = None  # type: ignore[assignment]

    def items(self) -> Any:
        """Return what stands for it."""
        return self._read().items()

    def __call__(self, body: Any = None, **options: Any) -> Any:
        """Call the header as it comes, and then the body."""
        if body is not None:
            super(chord, self).__getitem__("kwargs")["body"] = maybe_signature(body, clone=True)
        return self.apply_async(**options)

    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        route_name: str | None = None,
        **options: Any,
    ) -> Any:
        """Call the header as it comes, and then the body."""
        said: Any = super(chord, self).__getitem__("kwargs")
        app = self._app or said["body"].app
        if app.conf.task_always_eager:
            return self._read().apply_async(args, kwargs, route_name, **options)
        own: Any = super(chord, self).__getitem__("options")
        return app.call_coming(self._coming, said["body"], args, kwargs, {**own, **options})


class _Values(list[Any]):
    """What `task.map(values)()` returns: a list, as in Celery.

    Earlier versions returned a result, so programs may still call `get`.
    """

    def get(self, *_: object, **__: object) -> list[Any]:
        return list(self)


class _Mapping(Signature):
    """One task over many values, in one message."""

    _task = ""

    def __init__(self, task: Any, it: Iterable[Any], **options: Any) -> None:
        task = maybe_signature(task)
        options.setdefault("app", task._app)
        super().__init__(self._task, (), {"task": task, "it": list(it)}, immutable=True, **options)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run it here, and return the values."""
        return _Values(super().__call__(*args, **kwargs))

    def read_inner(self) -> None:
        """Convert nested dictionaries to signatures."""
        self.kwargs["task"] = maybe_signature(self.kwargs["task"], self._app)


class xmap(_Mapping):  # noqa: N801 - Celery's name
    """One task over many values, in one message. Made by `Task.map`."""

    subtask_type = "xmap"
    _task = "celery.map"


class xstarmap(_Mapping):  # noqa: N801 - Celery's name
    """One task over many lists of arguments, in one message. Made by `Task.starmap`."""

    subtask_type = "xstarmap"
    _task = "celery.starmap"


class chunks(_Several):  # noqa: N801 - Celery's name
    """One task over many lists of arguments, `n` in a message. Made by `Task.chunks`."""

    subtask_type = "chunks"

    def __init__(self, task: Any, it: Iterable[Sequence[Any]], n: int, **options: Any) -> None:
        task = maybe_signature(task)
        options.setdefault("app", task._app)
        said = {"task": task, "it": list(it), "n": n}
        super().__init__("celery.chunks", (), said, immutable=True, **options)

    read_inner = _Mapping.read_inner

    def group(self) -> group:
        """Return the group that has a task for each chunk."""
        values = iter(self.kwargs["it"])
        parts = iter(lambda: list(islice(values, self.kwargs["n"])), [])
        task = self.kwargs["task"]
        return group([xstarmap(task, part, app=self._app) for part in parts], **self.options)


for _kind in (chain, group, chord, xmap, xstarmap, chunks):
    register_kind(_kind)

# The classes under their names from when `chain`, `group` and `chord` were functions.
Chain = chain
Group = group
Chord = chord
Chunks = chunks
_chain, _chord = chain, chord  # by these names programs ask for Celery's instances
Mapped = xmap
Starmapped = xstarmap


def _several(tasks: tuple[Any, ...]) -> list[Signature]:
    """What was given one by one, or as one iterable."""
    if len(tasks) == 1 and not isinstance(tasks[0], Mapping) and not hasattr(tasks[0], "name"):
        return signatures(tasks[0])
    return signatures(tasks)


def _app_of(tasks: Iterable[Signature]) -> Caller | None:
    return next((task._app for task in tasks if task._app is not None), None)


def flat(tasks: Iterable[Signature]) -> Iterator[Signature]:
    """Yield the members of a group as they are sent: those of a group within it, in its place."""
    for task in tasks:
        one = task.group() if isinstance(task, chunks) else task
        if isinstance(one, group):
            _, options = split(one.options, OF_ITS_OWN)
            yield from (given(member, options) for member in flat(one.tasks))
        else:
            yield one


def _lone(task: Signature) -> Signature:
    """The only member of a group, which is a step like any other; or what it is."""
    if not isinstance(task, group) or len(task) != 1:
        return task
    _, options = split(task.options, OF_ITS_OWN)
    return given(task.tasks[0].clone(), options)


def _add(steps: list[Signature], task: Signature) -> None:
    """Add a step to those of a chain; what follows a group or a chord becomes part of that."""
    task = _lone(task.group() if isinstance(task, chunks) else task)
    last = steps[-1] if steps else None
    if isinstance(task, chain):
        for step in task.unchained():
            _add(steps, step)
    elif isinstance(last, chord) and not isinstance(task, chord):
        body = last.body
        if isinstance(body, chain) and not body.options:
            _add(body.tasks, task)
        else:
            last.body = body | task
    elif isinstance(last, group):
        steps[-1] = with_next(last, task)
    else:
        steps.append(task.clone() if isinstance(task, chord) else task)


def args_of(task: Signature, args: Sequence[Any]) -> Sequence[Any]:
    """Return what the first tasks of several get: further arguments, and those of the whole."""
    return task.args if task.immutable else (*args, *task.args)


def leaves(task: Signature) -> Iterator[Signature]:
    """Yield each single task of a signature, in the order in which they would run."""
    if isinstance(task, chain | group):
        for one in task.tasks:
            yield from leaves(one)
    elif isinstance(task, chord):
        for one in (*task.tasks, task.body):
            yield from leaves(one)
    else:
        yield task


def parts_of(task: Signature) -> Iterator[tuple[Mapping[str, Any], str | None]]:
    """Yield the chords for which a signature's tasks are parts: the body, and the group's id."""
    if task.options.get("chord") is not None:
        yield task.options["chord"], task.options.get("group_id")
    inside = task.tasks if isinstance(task, chain | group | chord) else []
    for one in (*inside, task.body) if isinstance(task, chord) else inside:
        yield from parts_of(one)


def ends_of(task: Signature) -> Iterator[Signature]:
    """Yield the tasks, with chains as one, whose values are the value of a signature."""
    if isinstance(task, group):
        for one in task.tasks:
            yield from ends_of(one)
    elif isinstance(task, chord):
        yield from ends_of(task.body)
    else:
        yield task


def ends_in_group(task: Signature) -> bool:
    """Whether the value of a signature is that of a group, which no single task returns."""
    if isinstance(task, chain):
        return ends_in_group(task.steps()[-1])
    return ends_in_group(task.body) if isinstance(task, chord) else isinstance(task, group | chunks)


def errbacks_of(task: Signature) -> list[Any]:
    """Return what is called when a task, or a chain, fails."""
    return listed(task.options.get("link_error"))


def _result(task: Signature) -> tuple[Any, Any]:
    """The result of a frozen signature, as plain values."""
    if isinstance(task, chain):
        return _result(task.steps()[-1])
    if isinstance(task, chord):
        return _result(task.body)
    members = [_result(one) for one in task.tasks] if isinstance(task, group) else None
    return (task.id, None), members


def first_results(task: Signature) -> list[Any]:
    """Return the results of what a frozen signature begins with; of a chord also that of its body.

    As plain values, as they stand among a task's children.
    """
    if isinstance(task, chain):
        return first_results(task.steps()[0])
    if isinstance(task, chord):
        header = (task.kwargs["kwargs"].get("group_id"), None), [_result(one) for one in task.tasks]
        return [header, _result(task.body)]
    return [_result(task)]


# Steps and their options


def share(steps: list[Signature], options: Mapping[str, Any]) -> None:
    """Give the options of a chain to its steps."""
    of_the_end, others = split(options, OF_THE_END | {"task_id"})
    of_all, of_the_start = split(others, OF_ALL)
    for step in steps:
        given(step, of_all)
    given(steps[0], of_the_start)
    given(steps[-1], of_the_end)


def with_next(before: group, step: Signature) -> chord:
    """Return a group with a step after it, which makes it a chord."""
    return chord(before, step, args=before.args, **split(before.options, OF_ITS_OWN)[1])
