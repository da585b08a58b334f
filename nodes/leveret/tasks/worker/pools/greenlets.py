"""Runs a worker in a program that gevent has patched, and its tasks in greenlets.

After `monkey.patch_all()`, threads are greenlets. The worker's event loop becomes one of them: it
waits for its sockets through gevent, so that the others run meanwhile.
"""

from __future__ import annotations

import _thread
import importlib
import select
import socket
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, TypeVar

import trio
from outcome import Outcome, capture

from leveret.tasks.execution.runner import TaskKilled, may_wait_for_tasks

T = TypeVar("T")

_ADAPTED_PACKAGES: Final = frozenset({"trio", "sniffio", "leveret"})
_NATIVE_LOCAL: Final = _thread._local


def is_patched() -> bool:
    """Return whether gevent has replaced this program's threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def patch_all() -> None:
    """Let gevent patch the standard library, if gevent is installed."""
    with suppress(ModuleNotFoundError), warnings.catch_warnings():
        monkey = importlib.import_module("gevent.monkey")
        # It warns that `ssl` has been imported. But no module has kept one of its classes.
        warnings.simplefilter("ignore", monkey.MonkeyPatchWarning)
        if not is_patched():
            monkey.patch_all()


def reset_after_fork() -> None:
    """Give a forked process its own gevent loop."""
    if "gevent" in sys.modules:
        sys.modules["gevent"].reinit()


def adapt_event_loop() -> None:
    """Make trio work with whatever gevent has patched. Call this before `trio.run`."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return
    manager = sys.modules["trio._core._run"].TheIOManager
    if monkey.is_module_patched("select"):  # gevent has removed epoll and kqueue
        original = SimpleNamespace(**{**vars(select), **monkey.saved["select"]})
        vars(sys.modules[manager.__module__])["select"] = original
    if monkey.is_module_patched("socket"):
        _rebind_socket_methods()
    if is_patched():
        _replace_thread_primitives(monkey.saved)
        # trio insists on the C class for this lock, which no greenlet holds while it waits.
        entry_queue = sys.modules["trio._core._entry_queue"].EntryQueue
        entry_queue.__init__.__globals__["__attr_factory_lock"] = _thread.RLock
        manager.get_events = _cooperative(manager.get_events)


def _rebind_socket_methods() -> None:
    """Make trio call gevent's socket methods. It has kept those of the unpatched class."""
    module = sys.modules["trio._socket"]
    for name in (
        "send",
        "recv",
        "recv_into",
        "recvfrom",
        "recvfrom_into",
        "recvmsg",
        "recvmsg_into",
    ):
        wait = trio.lowlevel.wait_writable if name == "send" else trio.lowlevel.wait_readable
        method = module._make_simple_sock_method_wrapper(getattr(socket.socket, name), wait)
        setattr(module._SocketType, name, method)


def _cooperative(get_events: Callable[[Any, float], T]) -> Callable[[Any, float], T]:
    """Wrap trio's wait for I/O, so that other greenlets run during it."""
    wait = importlib.import_module("gevent.select").select

    def get_events_cooperatively(manager: Any, timeout_s: float) -> T:
        if timeout_s > 0:
            wait([getattr(manager, "_epoll", None) or manager._kqueue], [], [], timeout_s)
        else:
            time.sleep(0)
        return get_events(manager, 0)

    return get_events_cooperatively


def _replace_thread_primitives(originals: dict[str, dict[str, object]]) -> None:
    """Replace the locks, queues and thread-locals that modules imported before the patching."""
    replacements = {
        id(original): getattr(sys.modules[module], name)
        for module in ("threading", "queue")
        for name, original in originals.get(module, {}).items()
        if callable(original)
    }
    green_local = importlib.import_module("gevent.local").local
    for namespace in _adapted_namespaces():
        for name, value in list(namespace.items()):
            kind = type(value)
            if issubclass(kind, _NATIVE_LOCAL) and id(value) not in replacements:
                defaults = {key: one for key, one in vars(kind).items() if key[0] != "_"}
                replacements[id(value)] = type(kind.__name__, (green_local,), defaults)()
            if id(value) in replacements:
                namespace[name] = replacements[id(value)]


def _adapted_namespaces() -> Iterator[dict[str, Any]]:
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in _ADAPTED_PACKAGES and name != __name__:
            yield vars(module)
    # The constructors that attrs generates keep their default factories in their own globals.
    threads = sys.modules["trio._threads"]
    yield threads.Run.__init__.__globals__
    yield threads.RunSync.__init__.__globals__


async def run_in_greenlet(function: Callable[[], T], stop_delay_s: Callable[[], float]) -> T:
    """Run a function in a new greenlet. Cancellation raises `TaskKilled` in it.

    stop_delay_s: returns how long to put that off. It runs in the function's context.
    """
    token = trio.lowlevel.current_trio_token()
    has_finished = trio.Event()

    def run() -> Outcome[T]:
        may_wait_for_tasks.set(True)
        try:
            return capture(function)
        finally:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(has_finished.set)

    def kill() -> None:
        context = greenlet.gr_context
        if context is not None and (delay_s := context.copy().run(stop_delay_s)):
            gevent.spawn_later(delay_s, greenlet.kill, TaskKilled, block=False)
        else:
            greenlet.throw(TaskKilled)

    gevent = sys.modules["gevent"]
    greenlet = gevent.spawn(run)
    try:
        await has_finished.wait()
    except trio.Cancelled:
        greenlet.parent.loop.run_callback(kill)  # only the hub may switch to another greenlet
        raise
    value: T = greenlet.get().unwrap()
    return value
