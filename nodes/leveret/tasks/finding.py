"""Finding an app by what somebody writes behind `-A`, as Celery does."""

from __future__ import annotations

import importlib
import os
import sys
from types import ModuleType
from typing import Final

from .app import App
from .exceptions import ImproperlyConfigured
from .modules import adopt_main, name_of
from .standing_in import install_if_wanted

__all__ = ["ENVIRONMENT", "adopt_main", "find_app", "place_of"]

ENVIRONMENT: Final = "CELERY_APP"


def find_app(name: str | None) -> App:
    """Return the app in a module: `proj`, `proj.celery` or `proj:app`.

    Of `proj` it is `app` or `celery` in it, or in `proj.celery`, or the only app that it has. The
    present folder is looked in, too. Without a name, CELERY_APP counts.

    Raises:
        ImproperlyConfigured: there is none; the text says where it was looked for.
    """
    install_if_wanted()
    name = name or os.environ.get(ENVIRONMENT)
    if not name:
        raise ImproperlyConfigured(
            "no app was given: name the app's module with -A. For example, use -A proj if `app = "
            "…` is in proj.py or proj/celery.py"
        )
    if os.getcwd() not in sys.path:  # noqa: PTH109 - a text, as the path has
        sys.path.insert(0, os.getcwd())  # noqa: PTH109 - likewise
    module_name, _, attribute = name.partition(":")
    adopt_main(module_name)
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is None or not module_name.startswith(error.name):
            raise
        parent, _, attribute = module_name.rpartition(".")
        if not parent:
            raise ImproperlyConfigured(
                f"there is no module {module_name!r} in this folder ({os.getcwd()}): change to "  # noqa: PTH109
                "your project's folder, or give another module name"
            ) from None
        module = importlib.import_module(parent)
    found = _app_in(module, attribute)
    if found is None and not attribute:
        try:
            found = _app_in(importlib.import_module(f"{module_name}.celery"), "")
        except ModuleNotFoundError as error:
            if error.name != f"{module_name}.celery":
                raise
    if found is None and any(
        type(one).__module__ == "celery.app.base" for one in vars(module).values()
    ):
        raise ImproperlyConfigured(
            f"the app in {name!r} uses Celery, not Leveret. Either change its import to `from "
            "leveret.tasks import Celery`, or pass --as-celery to run it on Leveret without "
            "changes"
        )
    if found is None:
        raise ImproperlyConfigured(
            f"there is no app in {name!r}. Create one with `app = App(…)`, or give your app's "
            f"name with -A {module_name}:NAME"
        )
    found.set_current()  # the project may have made other apps after it
    return found


def place_of(app: App, name: str | None = None) -> str | None:
    """Return where another process finds an app: as it was named, or by the module that has it.

    None: no module has it, as when it was made in a shell.
    """
    name = name or os.environ.get(ENVIRONMENT)
    if name:
        return name
    for module_name, module in list(sys.modules.items()):
        for key, value in list(getattr(module, "__dict__", {}).items()):
            if value is app:
                known_as = name_of(module) if module_name == "__main__" else module_name
                return f"{known_as}:{key}" if known_as else None
    return None


def _app_in(module: ModuleType, attribute: str) -> App | None:
    if attribute:
        found = getattr(module, attribute, None)
        return _app_in(found, "") if isinstance(found, ModuleType) else _as_app(found)
    for name in ("app", "celery"):
        found = _as_app(getattr(module, name, None))
        if found is not None:
            return found
    apps = {id(one): one for one in vars(module).values() if isinstance(one, App)}
    return next(iter(apps.values())) if len(apps) == 1 else None


def _as_app(found: object) -> App | None:
    return found if isinstance(found, App) else None
