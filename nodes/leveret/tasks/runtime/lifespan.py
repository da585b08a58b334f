"""An app's start-up and shutdown hooks, which open and close what its tasks share."""

from __future__ import annotations

import inspect
import logging
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from .async_library import run_async_function

if TYPE_CHECKING:
    from leveret.tasks.config.configuration import Configuration

log = logging.getLogger("leveret.tasks.worker")

Hook = Callable[[], Awaitable[object]]


def require_async(hook: Hook) -> Hook:
    """Return `hook`, or raise TypeError if it isn't an `async def`."""
    if not inspect.iscoroutinefunction(hook):
        raise TypeError(
            f"the hook {hook!r} must be an `async def`. Connect a plain function to the signal "
            "worker_process_init or worker_process_shutdown instead"
        )
    return hook


class Lifespan:
    """Runs the hooks once per process, on the same event loop as the tasks. Call it from trio."""

    def __init__(self, conf: Configuration) -> None:
        self.startup_hooks: list[Hook] = []
        self.shutdown_hooks: list[Hook] = []
        self.child_hooks: list[Hook] = []
        """The hooks of either kind that a worker's child processes run, too."""
        self.eager_start_lock = threading.Lock()
        """Held by the eager call that runs the start-up hooks, so that other calls wait."""
        self._conf = conf
        self._started_in_pid: int | None = None
        self._worker_count = 0

    def add(self, hooks: list[Hook], hook: Hook, *, in_child_processes: bool) -> Hook:
        """Add a hook to the list for the start-up or for the shutdown, and return it."""
        hooks.append(require_async(hook))
        if in_child_processes:
            self.child_hooks.append(hook)
        return hook

    def take_child_hooks(self) -> Lifespan:
        """Move the `child_hooks` to a new lifespan, so that an async task won't repeat them."""
        child = Lifespan(self._conf)
        child.startup_hooks = [hook for hook in self.startup_hooks if hook in self.child_hooks]
        child.shutdown_hooks = [hook for hook in self.shutdown_hooks if hook in self.child_hooks]
        for hooks in self.startup_hooks, self.shutdown_hooks:
            hooks[:] = [hook for hook in hooks if hook not in self.child_hooks]
        return child

    @property
    def needs_start(self) -> bool:
        """Whether there are hooks, and this process hasn't run those for the start-up."""
        has_hooks = bool(self.startup_hooks or self.shutdown_hooks)
        return has_hooks and self._started_in_pid != os.getpid()

    @property
    def needs_stop(self) -> bool:
        """Whether this process has started, and no worker will stop it."""
        return self._started_in_pid == os.getpid() and not self._worker_count

    async def start(self) -> None:
        """Run the start-up hooks in order, unless they have run. Their exceptions propagate."""
        if not self.needs_start:
            return
        self._started_in_pid = os.getpid()  # first, because a hook may call a task eagerly
        try:
            for hook in self.startup_hooks:
                await self._run(hook)
        except BaseException:
            self._started_in_pid = None
            raise

    async def stop(self) -> None:
        """Run the shutdown hooks in reverse order. Their exceptions are logged."""
        if not self.needs_stop:
            return
        try:
            for hook in reversed(self.shutdown_hooks):
                try:
                    await self._run(hook)
                except Exception:
                    log.exception("the shutdown hook %r raised an exception", hook)
        finally:
            self._started_in_pid = None

    @asynccontextmanager
    async def for_worker(self) -> AsyncGenerator[None]:
        """Start before the block, and stop after it, unless another worker is still running."""
        await self.start()
        self._worker_count += 1
        try:
            yield
        finally:
            self._worker_count -= 1
            await self.stop()

    async def _run(self, hook: Hook) -> None:
        await run_async_function(hook, self._conf.task_async_library)
