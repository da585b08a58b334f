from collections.abc import Callable
from typing import Any

def read_table(
    data: bytes,
    offset: int,
    depth: int,
    read_other: Callable[[bytes, int, int, int], tuple[Any, int]],
    /,
) -> tuple[dict[str, Any], int] | None: ...
def read_properties(header: bytes, /) -> tuple[Any, ...] | None: ...
def write_properties(values: tuple[Any, ...], body_size: int, /) -> bytes | None: ...
