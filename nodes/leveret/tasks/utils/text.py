"""Small functions for texts, as programs import them from `celery.utils.text`."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable
from pprint import pformat
from typing import Any

dedent = textwrap.dedent


def str_to_list(s: Any) -> Any:
    """Return the parts of a text with commas between; anything else as it is."""
    return [part.strip() for part in s.split(",")] if isinstance(s, str) else s


def abbr(S: str, max: int, ellipsis: str | bool = "...") -> str:  # noqa: A002, FBT001, N803
    """Return a text that is cut after `max` characters, the ellipsis among them."""
    end = ellipsis if isinstance(ellipsis, str) else ""
    return S if len(S) <= max else S[: max - len(end)] + end


def truncate(s: str, maxlen: int = 128, suffix: str = "...") -> str:
    """Return a text that is cut at the end of a word.

    Examples:
        >>> truncate("hares eat clover", 12)
        'hares eat...'
    """
    return s if maxlen and len(s) < maxlen else s[:maxlen].rsplit(" ", 1)[0] + suffix


def pluralize(n: float, text: str, suffix: str = "s") -> str:
    """Return a word, with its ending if there are several."""
    return text + suffix if n != 1 else text


def pretty(value: Any, width: int = 80, nl_width: int = 80, sep: str = "\n", **kw: Any) -> str:
    """Return a value as lines."""
    text = pformat(value, width=nl_width, **kw)
    return f"{sep}{text}" if len(text) > width or isinstance(value, dict) else text


def indent(t: str, indent: int = 0, sep: str = "\n") -> str:
    """Return a text with so many spaces before each line."""
    return sep.join(" " * indent + line for line in t.split(sep))


def join(items: Iterable[str], sep: str = " ") -> str:
    """Return all texts that aren't empty as one."""
    return sep.join(one for one in items if one)


def simple_format(s: str, keys: dict[str, Any], pattern: re.Pattern[str] | None = None) -> str:
    """Return a text in which `%name` is replaced; a value may be a function."""

    def replaced(found: re.Match[str]) -> str:
        value = keys[found.group(1)]
        return str(value() if callable(value) else value)

    return (pattern or re.compile(r"%(\w)")).sub(replaced, s) if s else s


def ensure_sep(sep: str, s: str, n: int = 2) -> str:
    """Return a text that ends with so many separators."""
    return s + sep * max(n - s.count(sep), 0)


def fill_paragraphs(s: str, width: int, sep: str = "\n") -> str:
    """Return a text whose lines are as wide as there is room."""
    return sep.join(textwrap.fill(part, width) for part in s.split(sep))
