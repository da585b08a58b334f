"""Makes `import celery` return this package, as pymysql does for MySQLdb."""

from __future__ import annotations

import importlib
import logging
import os
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import ModuleType
from typing import Final

from leveret.tasks.execution.runner import ExceptionInfo

log = logging.getLogger("leveret.tasks")

AS_CELERY_ENV_VARIABLE: Final = "LEVERET_AS_CELERY"
"""The environment variable that passes the alias on to a worker's child processes."""
_TASKS_PACKAGE: Final = "leveret.tasks"
_ALIAS_TARGETS: Final = {
    "celery": _TASKS_PACKAGE,
    "kombu": f"{_TASKS_PACKAGE}.kombu",
    "billiard": f"{_TASKS_PACKAGE}.billiard",
}


class _AliasFinder(MetaPathFinder, Loader):
    """An import hook that resolves names such as `celery.x` to this package's own modules."""

    def __init__(self, names: frozenset[str]) -> None:
        self.names = names
        self._original_specs: dict[str, ModuleSpec | None] = {}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        top, _, rest = fullname.partition(".")
        if top not in self.names:
            return None
        real_name = f"{_ALIAS_TARGETS[top]}.{rest}" if rest else _ALIAS_TARGETS[top]
        found = find_spec(real_name)
        if found is None:
            return None
        spec = ModuleSpec(fullname, self, is_package=found.submodule_search_locations is not None)
        spec.loader_state = real_name
        return spec

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(spec.loader_state)
        self._original_specs[spec.name] = (
            module.__spec__
        )  # which the import system is about to replace
        return module

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, "the import system has set it"
        module.__spec__ = self._original_specs.pop(module.__spec__.name)


def install_as_celery(*, kombu: bool = True) -> None:
    """Make `import celery` and `import kombu` return Leveret's modules.

    Call it before the program imports either, for example at the top of `manage.py`. Pass
    `kombu=False` if the program needs the real kombu. Leveret then accepts kombu's queues and
    exchanges, but doesn't use its serializers and exceptions.

    Examples:
        >>> def begin() -> type:  # this affects the whole process
        ...     install_as_celery()
        ...     from celery import Celery
        ...     return Celery  # leveret.tasks.Celery
    """
    names = frozenset({"celery", "kombu"} if kombu else {"celery"})
    if any(isinstance(one, _AliasFinder) and one.names == names for one in sys.meta_path):
        return
    sys.meta_path[:] = [one for one in sys.meta_path if not isinstance(one, _AliasFinder)]
    _alias_billiard()
    sys.meta_path.insert(0, _AliasFinder(names))
    os.environ[AS_CELERY_ENV_VARIABLE] = ",".join(sorted(names))
    imported_names = [name for name in sys.modules if name.partition(".")[0] in {"celery", "kombu"}]
    if any(
        not str(sys.modules[name].__name__).startswith(_TASKS_PACKAGE) for name in imported_names
    ):
        log.warning(
            "Celery was imported before install_as_celery(), so some modules will keep using "
            "Celery instead of Leveret. Call install_as_celery() before any import of Celery"
        )
    for name in imported_names:
        del sys.modules[name]


def _alias_billiard() -> None:
    """Make our exceptions and `einfo` match billiard's classes, as they do in Celery."""
    if PathFinder.find_spec("billiard") is None:
        sys.meta_path.insert(0, _AliasFinder(frozenset({"billiard"})))
        return
    ours = importlib.import_module(f"{_ALIAS_TARGETS['billiard']}.exceptions")
    for module in ("billiard", "billiard.exceptions"):
        vars(importlib.import_module(module)).update({n: getattr(ours, n) for n in ours.__all__})
    ExceptionInfo.__bases__ = (importlib.import_module("billiard.einfo").ExceptionInfo,)


def install_if_requested() -> None:
    """Call `install_as_celery` if the environment variable requests it."""
    wanted = os.environ.get(AS_CELERY_ENV_VARIABLE)
    if wanted:
        install_as_celery(kombu="kombu" in wanted)
