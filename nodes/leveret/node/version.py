"""The version of this installation."""

from __future__ import annotations

from functools import cache
from importlib import metadata


@cache  # finding and reading the metadata takes 5 ms, and each start needs it
def version() -> str:
    """Return Leveret's version, such as `0.1.0`."""
    try:
        return metadata.version("leveret")
    except metadata.PackageNotFoundError:
        return metadata.version("leveret-client")  # it has the commands for tasks
