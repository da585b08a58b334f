"""Finds all operations, so that no table has to list them."""

from __future__ import annotations

import pkgutil
from collections.abc import Iterator
from importlib import import_module
from types import ModuleType
from typing import Any, Final, TypeVar

from .operation import Operation

T = TypeVar("T")


def find(kind: type[T], package: str) -> Iterator[tuple[ModuleType, T]]:
    """Yield the objects of this type in the modules of a package; import each when it is needed."""
    for found in pkgutil.walk_packages(import_module(package).__path__, f"{package}."):
        module = import_module(found.name)
        yield from ((module, one) for one in list(vars(module).values()) if isinstance(one, kind))


def subject_of(module_name: str) -> str:
    """Return the heading for a module's commands: its `SUBJECT`, or else its name."""
    own = module_name.rpartition(".")[2].replace("_", " ").capitalize()
    return getattr(import_module(module_name), "SUBJECT", own)


def operations_in(package: str) -> dict[str, Operation[..., Any]]:
    """Return the operations that the modules of a package define, by name."""
    found = find(Operation, package)
    return {one.name: one for module, one in found if one.run.__module__ == module.__name__}


OPERATIONS: Final = operations_in("leveret.management.operations")
"""The operations that every node offers, by name."""
