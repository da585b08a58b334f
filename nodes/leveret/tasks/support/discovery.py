"""Finds and imports the modules that define an app's tasks, including Django's apps."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Iterable
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Final

DJANGO_SETTINGS_ENV_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"


def has_django() -> bool:
    """Return whether Django is installed and its settings module is configured."""
    return bool(os.environ.get(DJANGO_SETTINGS_ENV_VARIABLE)) and find_spec("django") is not None


def set_up_django() -> list[str]:
    """Set up Django, and return the package names of its installed apps."""
    import django  # noqa: PLC0415 - only in its projects
    from django.apps import apps  # noqa: PLC0415 - likewise

    if not apps.ready:
        django.setup()
    return [config.name for config in apps.get_app_configs()]


def task_module_names(
    packages: Iterable[str] | Callable[[], Iterable[str]], related_name: str | None
) -> list[str]:
    """Return the name of the submodule `related_name` in each package. It may not exist.

    packages: in a Django project, the default is the installed apps.
    """
    package_names = packages() if callable(packages) else packages
    if not package_names and has_django():
        package_names = set_up_django()
    return [f"{one}.{related_name}" if related_name else one for one in package_names]


def import_if_exists(name: str) -> None:
    """Import a module, if it exists.

    Raises:
        ImportError: one of the module's own imports failed.
    """
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not name.startswith(error.name):
            raise


def main_module_name(main: ModuleType) -> str | None:
    """Return the name under which the program's `__main__` module can be imported."""
    spec = getattr(main, "__spec__", None)
    if spec is not None:  # python -m proj.celery
        return str(spec.name)
    file = getattr(main, "__file__", None)
    return Path(file).stem if file else None  # python tasks.py


def alias_main_module(only_if_named: str | None = None) -> None:
    """Register `__main__` under its real name, so an import doesn't create a second app.

    only_if_named: do nothing unless the main module has this name.
    """
    main = sys.modules["__main__"]
    name = main_module_name(main)
    if name is not None and only_if_named in {None, name}:
        sys.modules.setdefault(name, main)
