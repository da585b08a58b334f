"""Makes trio work in a program that gevent has patched.

After `monkey.patch_all()`, threads are greenlets. An event loop becomes one of them: it waits for
its sockets through gevent, so that the others run meanwhile.
"""

from __future__ import annotations

import _thread
import importlib
import select
import socket
import sys
import time
from collections.abc import Callable, Iterator
from functools import cache
from types import SimpleNamespace
from typing import Any, Final, TypeVar

import trio

T = TypeVar("T")

_ADAPTED_PACKAGES: Final = frozenset({"trio", "sniffio", "leveret"})
_NATIVE_LOCAL: Final = _thread._local


def is_patched() -> bool:
    """Return whether gevent has replaced this program's threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def adapt_event_loop() -> None:
    """Make trio work with whatever gevent has patched. Call this before `trio.run`."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None:
        _adapt(frozenset(monkey.saved))


@cache
def _adapt(patched_modules: frozenset[str]) -> None:
    """Adapt trio once. That is repeated only if gevent has patched more modules since."""
    monkey = sys.modules["gevent.monkey"]
    manager = sys.modules["trio._core._run"].TheIOManager
    if "select" in patched_modules:  # gevent has removed epoll and kqueue
        original = SimpleNamespace(**{**vars(select), **monkey.saved["select"]})
        vars(sys.modules[manager.__module__])["select"] = original
    if "socket" in patched_modules:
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
