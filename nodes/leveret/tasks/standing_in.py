"""`install_as_celery`: `import celery` finds this package, as pymysql does it for MySQLdb."""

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

from .running import ExceptionInfo

log = logging.getLogger("leveret.tasks")

AS_CELERY: Final = "LEVERET_AS_CELERY"
"""The environment variable by which the processes that a worker starts hear of it."""
_HERE: Final = str(__package__)
_PLACES: Final = {"celery": _HERE, "kombu": f"{_HERE}.kombu", "billiard": f"{_HERE}.billiard"}


class _Finder(MetaPathFinder, Loader):
    """Finds the modules of other packages below this one. There is one object for both names."""

    def __init__(self, names: frozenset[str]) -> None:
        self.names = names
        self._own: dict[str, ModuleSpec | None] = {}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        top, _, rest = fullname.partition(".")
        if top not in self.names:
            return None
        here = f"{_PLACES[top]}.{rest}" if rest else _PLACES[top]
        found = find_spec(here)
        if found is None:
            return None
        spec = ModuleSpec(fullname, self, is_package=found.submodule_search_locations is not None)
        spec.loader_state = here
        return spec

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(spec.loader_state)
        self._own[spec.name] = module.__spec__  # which the import system is about to replace
        return module

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, "the import system has set it"
        module.__spec__ = self._own.pop(module.__spec__.name)


def install_as_celery(*, kombu: bool = True) -> None:
    """Make `import celery` and `import kombu` return Leveret's modules.

    Call it before the program imports either, for example at the top of `manage.py`. Pass
    `kombu=False` if the program needs the real kombu. Leveret then accepts kombu's queues and
    exchanges, but doesn't use its serializers and exceptions.

    Examples:
        >>> def begin() -> type:  # what it does holds for the whole process
        ...     install_as_celery()
        ...     from celery import Celery
        ...     return Celery  # leveret.tasks.Celery
    """
    names = frozenset({"celery", "kombu"} if kombu else {"celery"})
    if any(isinstance(one, _Finder) and one.names == names for one in sys.meta_path):
        return
    sys.meta_path[:] = [one for one in sys.meta_path if not isinstance(one, _Finder)]
    _stand_in_for_billiard()
    sys.meta_path.insert(0, _Finder(names))
    os.environ[AS_CELERY] = ",".join(sorted(names))
    before = [name for name in sys.modules if name.partition(".")[0] in {"celery", "kombu"}]
    if any(not str(sys.modules[name].__name__).startswith(_HERE) for name in before):
        log.warning(
            "Celery was imported before install_as_celery(), so some modules will keep using "
            "Celery instead of Leveret. Call install_as_celery() before any import of Celery"
        )
    for name in before:
        del sys.modules[name]


def _stand_in_for_billiard() -> None:
    """Make programs recognize our exceptions and `einfo` by billiard's classes, as Celery's."""
    if PathFinder.find_spec("billiard") is None:
        sys.meta_path.insert(0, _Finder(frozenset({"billiard"})))
        return
    ours = importlib.import_module(f"{_PLACES['billiard']}.exceptions")
    for module in ("billiard", "billiard.exceptions"):
        vars(importlib.import_module(module)).update({n: getattr(ours, n) for n in ours.__all__})
    ExceptionInfo.__bases__ = (importlib.import_module("billiard.einfo").ExceptionInfo,)


def install_if_wanted() -> None:
    """Do it in a process whose parent has done it, or was told to."""
    wanted = os.environ.get(AS_CELERY)
    if wanted:
        install_as_celery(kombu="kombu" in wanted)
