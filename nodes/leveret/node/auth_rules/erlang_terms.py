"""Reads the Erlang terms in which RabbitMQ's `advanced.config` and LDAP queries are written."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

DEPTH_MAX: Final = 50
_TOKEN: Final = re.compile(
    r"""%.*|"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|<<|>>|=>|#\{|[\w@$#-]+(?:\.[\w-]+)*|\S"""
)
_CLOSING: Final = {"{": "}", "[": "]", "#{": "}", "<<": ">>"}


class Atom(str):
    """A name or a number, as opposed to a string."""

    __slots__ = ()


class Binary(str):
    """A string in `<<` and `>>`, which never equals a plain one in Erlang."""

    __slots__ = ()


def parse_term(text: str) -> object:
    """Return a term as tuples, lists, strings and atoms. A map becomes a flat list.

    Raises:
        ValueError: the text isn't one Erlang term.
    """
    tokens = (one for one in _TOKEN.findall(text) if not one.startswith("%"))
    term = _parse(next(tokens, ""), tokens, 0)
    if list(tokens) not in ([], ["."]):
        raise ValueError("expected only one Erlang term")
    return term


def format_term(term: object) -> str:
    """Return the text that `parse_term` turns into `term`."""
    if isinstance(term, tuple | list):
        inner = ", ".join(map(format_term, term))
        return f"{{{inner}}}" if isinstance(term, tuple) else f"[{inner}]"
    quote = "'" if isinstance(term, Atom) else '"'
    if quote == "'" and re.fullmatch(r"(?!(not|and|or)$)[a-z]\w*", str(term)):
        return str(term)
    quoted = quote + re.sub(rf"([\\{quote}])", r"\\\1", str(term)) + quote
    return f"<<{quoted}>>" if isinstance(term, Binary) else quoted


def _parse(token: str, tokens: Iterator[str], depth: int) -> object:
    if token in _CLOSING and depth < DEPTH_MAX:
        items = []
        while (inner := next(tokens, "")) != _CLOSING[token]:
            if inner not in {",", "=>", "/"}:
                items.append(_parse(inner, tokens, depth + 1))
        if token == "<<":  # noqa: S105 - a token of the syntax
            return Binary("".join(str(one) for one in items if type(one) in {str, Binary}))
        return tuple(items) if token == "{" else items  # noqa: S105
    if len(token) > 1 and token[0] in "\"'":
        text = re.sub(r"\\(.)", r"\1", token[1:-1])
        return text if token[0] == '"' else Atom(text)
    if not re.match(r"[\w$-]", token):
        raise ValueError(f"expected an Erlang term, but found {token or 'the end'}")
    return Atom(token)
