"""Says in an enum's tag where its class is, and finds it there without importing anything."""

from __future__ import annotations

import sys
from contextlib import suppress
from enum import Enum
from functools import cache
from pathlib import Path
from typing import Any, Final

from leveret.client.restoring import convert_enum
from leveret.client.type_tags import Tag, ValueChanged, class_name

_PREFIX: Final = "enum:"


def tag_with_path(member: Enum) -> Tag:
    """Return the tag of a member that must not arrive as its value."""
    kind = type(member)
    module = _main_name() if kind.__module__ == "__main__" else kind.__module__
    return Tag(class_name(kind), bases=(f"{_PREFIX}{module}:{kind.__qualname__}",))


def has_path(tag: Tag) -> bool:
    """Return whether a tag is from `tag_with_path`."""
    return bool(tag.bases) and tag.bases[0].startswith(_PREFIX)


def find_member(data: object, tag: Tag) -> Enum | None:
    """Return the member for a value whose tag has a path, if this process has it."""
    module, _, path = tag.bases[0].removeprefix(_PREFIX).partition(":")
    for name in ("__main__", module) if module == _main_name() else (module,):
        found: Any = sys.modules.get(name)
        for part in path.split("."):
            found = getattr(found, "__dict__", {}).get(part)
        if isinstance(found, type) and issubclass(found, Enum):
            with suppress(ValueError):  # the member is gone
                return convert_enum(data, found)
    return None


def require_member(data: object, tag: Tag) -> Enum:
    """Like `find_member`, but raise ValueChanged instead of returning None."""
    if (member := find_member(data, tag)) is None:
        module, _, path = tag.bases[0].removeprefix(_PREFIX).partition(":")
        raise ValueChanged(
            f"a member of the enum {module}.{path} was sent, which this process doesn't have. "
            "Import its module at the start, name it in an annotation, or send the member's value"
        )
    return member


def _main_name() -> str:
    """Return the name under which a worker imports the script that this process runs."""
    main = sys.modules.get("__main__")
    if spec := getattr(main, "__spec__", None):
        return str(spec.name)
    return _stem(getattr(main, "__file__", None) or "__main__")


@cache
def _stem(file: str) -> str:
    return Path(file).stem
