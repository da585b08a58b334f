"""An application of tasks: its configuration, the modules that hold its tasks, and the tasks.

    app = App("proj", broker="amqp://guest:guest@localhost//", backend="rpc://")

`Celery` is the same class under the name that programs import.
"""

from __future__ import annotations

import importlib
import os
import platform
import sys
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import nullcontext
from datetime import datetime
from functools import cached_property, partial
from types import SimpleNamespace
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Literal,
    ParamSpec,
    TypeVar,
    overload,
)
from weakref import WeakSet
from zoneinfo import ZoneInfo

from leveret.tasks import clock, eager, modules, signals
from leveret.tasks.backends.base import Backend
from leveret.tasks.bootsteps import Step
from leveret.tasks.calls import Producer
from leveret.tasks.configuration import Configuration, from_environment, named
from leveret.tasks.control import Control
from leveret.tasks.current import current_app, current_task, is_current, set_current, set_default
from leveret.tasks.events import Events
from leveret.tasks.exceptions import ImproperlyConfigured, NotRegistered
from leveret.tasks.keywords import also_named
from leveret.tasks.kombu.connection import Connection
from leveret.tasks.signals import Once
from leveret.tasks.signature import Signature, listed, register_stamper
from leveret.tasks.stamps import stamp
from leveret.tasks.standard import STANDARD
from leveret.tasks.task import Task, class_of, made
from leveret.tasks.timetable import Timetable
from leveret.tasks.version import version
from leveret.tasks.workflows import Flow, Workflow

from .amqp import AMQP
from .log import Logging

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

CONFIGURATION_MODULE: Final = "CELERY_CONFIG_MODULE"
MAIN: Final = ("__main__", "__mp_main__")
"""The program's main module, here and in a process that it has started."""
URLS: Final = {"broker_url": "CELERY_BROKER_URL", "result_backend": "CELERY_RESULT_BACKEND"}
"""Environment variables."""

ALSO: Final = "LEVERET_INCLUDE"
"""The environment variable with further modules, which `leveret worker -I` names."""

_shared: dict[str, Task[..., Any, Any]] = {}
_apps: WeakSet[App] = WeakSet()
_made: dict[str, tuple[Callable[..., Any], Mapping[str, Any]]] = {}
"""The functions that became tasks of any app, with their options, by the tasks' names."""


class TaskRegistry(dict[str, Task[..., Any, Any]]):
    """The tasks of an app by name, with those that every app has."""

    NotRegistered = NotRegistered

    def __missing__(self, name: str) -> Task[..., Any, Any]:
        raise NotRegistered(name)

    def find(self, name: str) -> Task[..., Any, Any] | None:
        """Return the task of that name, or None."""
        return self.get(name)

    def names(self) -> list[str]:
        """Return all names in order."""
        return sorted(self)

    def register(self, task: Task[..., Any, Any] | type[Task[..., Any, Any]]) -> None:
        """Add a task, or one of a class."""
        found = task() if isinstance(task, type) else task
        self[found.name] = found

    def unregister(self, name: str | Task[..., Any, Any]) -> None:
        """Remove a task.

        Raises:
            NotRegistered: it isn't here.
        """
        known = name if isinstance(name, str) else name.name
        if self.pop(known, None) is None:
            raise NotRegistered(known)


class App(Producer):
    """An application: its tasks, its settings and its connection. `Celery` is another name.

    - `main`: the app's name, which also replaces `__main__` in the names of tasks.
    - `broker`: the broker's URL.
    - `backend`: "rpc://" to store results.
    - `include`: modules with tasks, which a worker imports.

    You can also pass any setting as a keyword argument.

    Examples:
        >>> app = App("farm", broker="amqp://localhost//", task_default_queue="farm")
        >>> @app.task
        ... def add(left: int, right: int) -> int:
        ...     return left + right
        >>> add(2, 2), add.name
        (4, 'leveret.tasks.app.base.add')
    """

    task_cls: type[Task[..., Any, Any]] = Task
    finalized = False
    _will_annotate = False
    tasks: TaskRegistry

    def __init__(
        self,
        main: str | None = None,
        *,
        broker: str | Sequence[str] | None = None,
        backend: str | None = None,
        include: Iterable[str] = (),
        config_source: object = None,
        namespace: str | None = None,
        set_as_current: bool = True,
        task_cls: type[Task[..., Any, Any]] | str | None = None,
        strict_typing: bool = True,
        **settings: Any,
    ) -> None:
        conf = Configuration(lambda: self.on_configure.send(self), self._after_configure)
        super().__init__(main, conf)
        kind = task_cls or self.task_cls  # a subclass may name it, too
        self.task_cls = named(kind) if isinstance(kind, str) else kind
        self.strict_typing = strict_typing
        method = getattr(self, "on_configure", None)  # a subclass may define it
        self.on_configure: Once = Once("on_configure")
        """Sent before the configuration is read, or a worker starts: the place to add to it."""
        if method is not None:
            self.on_configure.connect(lambda _: method())
        self.tasks = TaskRegistry(_shared)
        self.workflows: dict[str, Workflow[..., Any]] = {}
        _apps.add(self)
        self.control = Control(self)
        self.timetable = Timetable(self)
        self.events = Events(self)
        self.namespace = namespace
        self.cleanups: list[Callable[[], object]] = []
        """What removes old results from other places than the broker."""
        self._discovered: list[Callable[[], Iterable[str]]] = []
        self.steps: dict[str, set[type[Step]]] = {"worker": set(), "consumer": set()}
        """The program's own parts of its workers, see `bootsteps`."""
        self.periodic: dict[str, dict[str, Any]] = {}
        """Periodic tasks that were added by the program, as entries of `beat_schedule`."""
        self.on_after_configure = Once("on_after_configure")
        """Sent when the schedule is first needed: the place for `add_periodic_task`."""
        self.on_after_finalize = Once("on_after_finalize")
        """Sent when the modules with tasks are imported."""
        self.on_after_fork = Once("on_after_fork")
        """Sent in each new process for tasks."""
        self.user_options: defaultdict[str, set[Any]] = defaultdict(set)
        """Options of click under "worker", which `leveret worker` passes to the bootsteps."""
        self._annotated: set[str] = set()
        if config_source is not None:
            self.config_from_object(config_source, namespace=namespace)
        elif os.environ.get(CONFIGURATION_MODULE):
            self.conf.read_later(from_environment(CONFIGURATION_MODULE))
        self.conf.update(settings.pop("changes", None) or {})
        given = {"broker_url": broker, "result_backend": backend, "include": include or None}
        self.conf.update({name: value for name, value in given.items() if value is not None})
        self.conf.update(settings)
        for name, variable in URLS.items():
            if os.environ.get(variable):  # of the place where the program runs: it goes first
                self.conf.pin(name, os.environ[variable])
        for name, function in STANDARD.items():
            self.task(name=name, bind=True)(function)
        if set_as_current:
            self.set_current()
        self.on_init()

    def on_init(self) -> None:
        """Called when the app has been created."""

    def _after_configure(self) -> None:
        self.on_after_configure.send(self)

    def start(self, argv: Sequence[str] | None = None) -> None:
        """Run the command line for this app: `python tasks.py worker -l info`; never returns."""
        modules.adopt_main()
        command = importlib.import_module("leveret.cli.main").cli
        command.main(args=list(sys.argv[1:] if argv is None else argv), obj=self)

    def worker_main(self, argv: Sequence[str] = ("worker",)) -> None:
        """Run a worker of this app, with options as on the command line; never returns."""
        self.start(argv)

    def Worker(self, **options: object) -> Any:  # noqa: N802 - Celery's name
        """Return a worker, which runs when you call its `start`."""
        return named("leveret.tasks.apps.worker:Worker")(**{"app": self, **options})

    def WorkController(self, **options: object) -> Any:  # noqa: N802 - likewise
        """Return a worker that leaves the log and the signals to your program."""
        return named("leveret.tasks.worker:WorkController")(**{"app": self, **options})

    def Beat(self, **options: object) -> Any:  # noqa: N802 - likewise
        """Return a scheduler, which runs when you call its `run`."""
        return named("leveret.tasks.apps.beat:Beat")(**{"app": self, **options})

    def set_current(self) -> None:
        """Make this the current app, to which shared tasks belong."""
        set_current(self)
        self._own_shared()

    set_default = set_current

    def _own_shared(self) -> None:
        """Give shared tasks the class of this app's tasks, if it is the current app."""
        if not is_current(self):
            return
        self._give_class(_shared.values())
        if not self._will_annotate:
            self._will_annotate = True
            self.conf.when_read(self._annotate_shared)

    def _give_class(self, tasks: Iterable[Task[..., Any, Any]]) -> None:
        """Change the class of tasks to `app.Task`, unless they have chosen their own."""
        for task in tasks:
            if task.has_default_class and type(task).__base__ is not self.task_cls:
                options = {n: v for n, v in vars(type(task)).items() if not n.startswith("_")}
                task.__class__ = class_of(task.__wrapped__, self.task_cls, options)
                task.__init__()  # type: ignore[misc]  # as for a task that is made of this class

    def _annotate_shared(self) -> None:
        """Apply `task_annotations` to shared tasks, once each, if this is the current app."""
        self._will_annotate = False
        if is_current(self) and self.conf.task_annotations:
            for name in _shared.keys() - self._annotated:
                self._annotated.add(name)
                self._annotate(_shared[name])

    def finalize(self, **_: object) -> None:
        """Send `on_after_finalize`, as a worker does after it has imported the tasks."""
        self.finalized = True
        self._take_others()
        self.on_configure.send(self)
        self._after_configure()
        self._annotate_shared()
        self.on_after_finalize.send(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return AppPickler(), (type(self), self.main, dict(self.conf._set))

    def bugreport(self) -> str:
        """Return versions and settings for a bug report, with secrets masked."""
        return (
            f"leveret {version()}, Python {platform.python_version()}, "
            f"{platform.platform()}\n{self.conf.humanize()}"
        )

    def connection(self, url: str | None = None, **options: Any) -> Connection:
        """Return a connection: the app's own, or with a URL another one.

        Examples:
            >>> def is_up(app: App) -> bool:
            ...     with app.connection() as connection:
            ...         return connection.ensure_connection(max_retries=3).connected
        """
        if url is not None:
            return Connection(url, **options)
        return Connection(self.broker_urls(), opened=self.link.channel)

    connection_for_read = connection_for_write = broker_connection = connection

    def connection_or_acquire(self, connection: Connection | None = None, **_: object) -> Any:
        """Return a connection for a `with` block: the given one, which stays open, or the app's."""
        return self.connection() if connection is None else nullcontext(connection)

    def producer_or_acquire(self, producer: Any = None) -> Any:
        """Return a producer for a `with` block: the given one, or the app's."""
        return producer or self.connection().Producer()

    @property
    def pool(self) -> SimpleNamespace:
        """A source of connections: `with app.pool.acquire() as connection`."""
        return SimpleNamespace(acquire=lambda *_, **__: self.connection())

    @cached_property
    def broker_backend(self) -> Backend:
        """The results in the broker, even if a subclass has replaced `backend`."""
        return Backend(self)

    @cached_property
    def backend(self) -> Backend:
        """The result store, with the methods of Celery's backends."""
        return self.broker_backend

    @cached_property
    def amqp(self) -> AMQP:
        """The app's queues and routes, as in Celery."""
        return AMQP(self)

    @property
    def current_task(self) -> Any:
        """The task that is running, or None outside a task."""
        return current_task()

    current_worker_task = current_task

    @cached_property
    def log(self) -> Logging:
        """Sets up the log, for programs that run a worker or a scheduler themselves."""
        return Logging(self)

    @property
    def producer_pool(self) -> SimpleNamespace:
        """A source of producers: `with app.producer_pool.acquire() as producer`."""
        return SimpleNamespace(acquire=lambda *_, **__: self.connection().Producer())

    @property
    def loader(self) -> SimpleNamespace:
        """The object that imports tasks, with the attributes of Celery's loader."""
        return SimpleNamespace(
            import_default_modules=self.import_modules, import_task_module=importlib.import_module
        )

    # Configuration

    @also_named(obj="source")
    def config_from_object(
        self,
        source: object,
        silent: bool = False,  # noqa: FBT001, FBT002 - as in Celery
        force: bool = False,  # noqa: FBT001, FBT002
        namespace: str | None = None,
    ) -> None:
        """Read settings from an object, a module or a module's name, when they are first needed.

        With `namespace="CELERY"`, only names that begin with `CELERY_` count, as in Django.
        """
        self.namespace = namespace
        self.conf.read_later(source, namespace=namespace)
        if force:
            try:
                len(self.conf)
            except ImportError:
                if not silent:
                    raise

    @also_named(fun="source")
    def add_defaults(self, source: object) -> None:
        """Add default settings, from a mapping or from a function that returns one."""
        self.conf.add_defaults(source)

    @also_named(variable_name="name")
    def config_from_envvar(self, name: str, silent: bool = False, force: bool = False) -> None:  # noqa: FBT001, FBT002
        """Take settings from the module that an environment variable names."""
        if silent and not os.environ.get(name):
            return
        self.config_from_object(from_environment(name), force=force)

    def setup_security(
        self,
        allowed_serializers: Iterable[str] | None = None,
        key: str | None = None,
        key_password: str | bytes | None = None,
        cert: str | None = None,
        store: str | None = None,
        digest: str | None = None,
        serializer: str = "json",
    ) -> None:
        """Sign all messages, and refuse unsigned ones. The files may also come from settings.

        Raises:
            ImproperlyConfigured: a setting or a file is missing or invalid.
        """
        from leveret.tasks import security  # noqa: PLC0415 - reads files, which most apps have not

        security.set_up(
            self.conf,
            key=key,
            key_password=key_password,
            cert=cert,
            store=store,
            digest=digest,
            serializer=serializer,
            allowed=allowed_serializers or (),
        )

    def autodiscover_tasks(
        self,
        packages: Iterable[str] | Callable[[], Iterable[str]] = (),
        related_name: str | None = "tasks",
        force: bool = False,  # noqa: FBT001, FBT002 - as in Celery
    ) -> None:
        """Make workers import the module `tasks` of each package that has one.

        In a Django project, `packages` defaults to the installed apps.
        """
        self._discovered.append(partial(modules.discovered, packages, related_name))
        if force:
            self.import_modules()

    def import_modules(self) -> None:
        """Import the modules of `include` and `imports`, and the discovered ones.

        Raises:
            ImportError: a module of `include` or `imports` is missing.
        """
        if modules.has_django():
            modules.set_up_django()
            named("leveret.tasks.django.worker:prepare")(self)
        signals.import_modules.send(self)
        also = [one.strip() for one in os.environ.get(ALSO, "").split(",") if one.strip()]
        for name in (*self.conf.include, *self.conf.imports, *also):
            importlib.import_module(name)
        for discovered in self._discovered:
            for name in discovered():
                modules.import_if_there(name)
        self.finalize()

    @property
    def timezone(self) -> ZoneInfo:
        """The app's time zone."""
        return clock.zone_of(self.conf)

    def now(self) -> datetime:
        """Return the time in the app's zone."""
        return datetime.now(self.timezone)

    # Tasks

    if TYPE_CHECKING:

        @overload
        def task(
            self, function: Callable[P, Coroutine[Any, Any, T]], /
        ) -> Task[P, Coroutine[Any, Any, T], T]: ...
        @overload
        def task(self, function: Callable[P, T], /) -> Task[P, T, T]: ...
        @overload
        def task(
            self, /, *, bind: Literal[True], **options: Any
        ) -> Callable[[Callable[Concatenate[Any, P], T]], Task[P, T, T]]: ...
        @overload
        def task(self, /, **options: Any) -> Callable[[Callable[P, T]], Task[P, T, T]]: ...

    def task(self, function: Any = None, /, **options: Any) -> Any:
        """Turn a function into a task: `@app.task`, or `@app.task(bind=True, max_retries=5)`.

        - `name`: the name that workers know it by. The default is its module and function name.
        - `bind`: pass the task itself as the first argument.
        - `base`: the task's class.

        All other options are attributes of `Task`.
        """
        if function is None:
            return partial(self._added, options=options)
        return self._added(function, options={})

    if TYPE_CHECKING:

        @overload
        def workflow(
            self, function: Callable[Concatenate[Flow, P], Coroutine[Any, Any, T]], /
        ) -> Workflow[P, T]: ...
        @overload
        def workflow(
            self, /, *, name: str = "", keep: float | None = None
        ) -> Callable[[Callable[Concatenate[Flow, P], Coroutine[Any, Any, T]]], Workflow[P, T]]: ...

    def workflow(
        self, function: Any = None, /, *, name: str = "", keep: float | None = None
    ) -> Any:
        """Turn an `async def` into a workflow: `@app.workflow`. See `leveret.tasks.workflows`.

        - `name`: the name that workers know it by. The default is its module and function name.
        - `keep`: how many seconds a finished run is kept. The default is `result_expires`.
        """
        if function is None:
            return partial(self.workflow, name=name, keep=keep)
        name = name or self.gen_task_name(function.__name__, function.__module__)
        self.workflows[name] = made = Workflow(self, function, name, keep)
        return made

    def _added(self, function: Callable[..., Any], *, options: Mapping[str, Any]) -> Any:
        options = {
            "name": self.gen_task_name(function.__name__, function.__module__),
            **options,
        }
        if options.pop("shared", True):
            _made.setdefault(options["name"], (function, options))
        task = made(function, {"base": self.task_cls, **options})
        # Flask projects set `app.Task` after their modules have defined the tasks.
        task.has_default_class = "base" not in options and function not in STANDARD.values()
        return self._register(task)

    def _take_others(self) -> None:
        """Have the tasks of the program's other apps, too, by this app's task class.

        Celery does so, and projects rely on it: they define tasks with one app, and run workers
        with another.
        """
        for name, (function, options) in _made.items():
            if name not in self.tasks:
                self._register(made(function, {"base": self.task_cls, **options}))

    def _register(self, task: Task[..., Any, Any]) -> Task[..., Any, Any]:
        found = self.tasks.get(task.name)
        if found is not None:
            return found
        task._app = self
        if not self.strict_typing and "typing" not in vars(task):
            task.typing = False
        if "task_annotations" in self.conf._set:
            self._annotate(task)
        else:  # they may be in a source, which isn't read for this
            self.conf.when_read(partial(self._annotate, task))
        self.tasks[task.name] = task
        task.on_bound(self)
        return task

    def register_task(self, task: Task[..., Any, Any] | type[Task[..., Any, Any]]) -> Any:
        """Register a task that you defined as a class, and return it."""
        found = task() if isinstance(task, type) else task
        kind = type(found)
        vars(found).setdefault("__name__", kind.__name__)
        if found.name in {"", f"{kind.__module__}.{kind.__name__}"} and not kind.name:
            found.name = self.gen_task_name(kind.__name__, kind.__module__)
        return self._register(found)

    def add_periodic_task(
        self,
        schedule: Any,
        sig: Signature | Task[..., Any, Any],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        name: str | None = None,
        **options: Any,
    ) -> str:
        """Call a task on a schedule, and return the name of the schedule's entry."""
        whole = (sig.s() if isinstance(sig, Task) else sig).clone(args, kwargs, **options)
        name = name or repr(whole)
        entry = self.periodic[name] = {
            "task": whole.task,
            "schedule": schedule,
            "args": whole.args,
            "kwargs": whole.kwargs,
            "options": whole.options,
        }
        self.conf.when_read(lambda: self.conf.beat_schedule.setdefault(name, entry))
        return name

    def periodic_task(self, *, run_every: Any, **options: Any) -> Callable[..., Any]:
        """Make a function a task that is called by a schedule."""

        def added(function: Callable[..., Any]) -> Any:
            task: Task[..., Any, Any] = self._added(function, options=options)
            self.add_periodic_task(run_every, task.s(), name=task.name)
            return task

        return added

    def gen_task_name(self, name: str, module: str) -> str:
        """Return the name of a task: that of its module, or of the app for `__main__`."""
        if module in MAIN and self.main:
            module = self.main
        return f"{module}.{name}" if module else name

    def _annotate(self, task: Task[..., Any, Any]) -> None:
        """Set what `task_annotations` says of a task; `@run` is a decorator for its `run`."""
        for one in listed(self.conf.task_annotations):
            if isinstance(one, Mapping):
                found = {**(one.get("*") or {}), **(one.get(task.name) or {})}
            elif hasattr(one, "annotate"):
                found = one.annotate(task) or {}
            else:
                raise ImproperlyConfigured(
                    "task_annotations must be a dictionary with task names as keys, such as "
                    f"{{'proj.add': {{'rate_limit': '10/m'}}}}, not {one!r}"
                )
            for option, value in found.items():
                name = option.removeprefix("@")
                if name == option:
                    task.set_option(name, value)
                else:
                    setattr(task, name, value(getattr(task, name)))

    def apply(
        self, task: Signature, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Run a signature in this process, and return its result, or None if it is empty."""
        return eager.apply(task, args, kwargs)

    @property
    def Task(self) -> type[Task[..., Any, Any]]:  # noqa: N802 - Celery's name
        """The base class of the app's tasks. You can subclass it or replace it."""
        return self.task_cls

    @Task.setter
    def Task(self, kind: type[Task[..., Any, Any]]) -> None:  # noqa: N802 - likewise
        self.task_cls = kind
        self._give_class(task for task in self.tasks.values() if task._app is self)
        self._own_shared()


Celery = App


class AppPickler:
    """Makes an app from its class, its name and the settings that were changed."""

    def __call__(self, kind: type[App], main: str | None, changes: Mapping[str, Any]) -> App:
        """Return the app."""
        return kind(main, set_as_current=False, **changes)


def shared_task(function: Any = None, /, **options: Any) -> Any:
    """Turn a function into a task of the current app, for packages without an app."""
    if function is None:
        return partial(shared_task, **options)
    name = f"{function.__module__}.{function.__name__}"
    if function.__module__ in MAIN:
        name = current_app.gen_task_name(function.__name__, function.__module__)
    task = made(function, {"base": Task, "name": name, **options})
    if task.name in _shared:
        return _shared[task.name]
    _shared[task.name] = task
    task.has_default_class = "base" not in options
    for app in list(_apps):
        app.tasks.setdefault(task.name, task)
        app._own_shared()
    return task


def periodic_task(*, run_every: Any, **options: Any) -> Callable[..., Any]:
    """Make a function a task of the current app that is called by a schedule."""
    decorator: Callable[..., Any] = current_app.periodic_task(run_every=run_every, **options)
    return decorator


# What stands below needs these, and cannot import them.
set_default(partial(App, "default", set_as_current=False))
register_stamper(stamp)
