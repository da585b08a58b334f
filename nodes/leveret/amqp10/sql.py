"""Filters in SQL: whether a message is wanted. Pure.

A condition is compiled once, to functions that take the fields of a message.  As in SQL, what is
computed from a field that is missing is unknown (None), and only what is true is wanted.

| Precedence | Operators |
|---|---|
| highest | `+ -` (sign), `* / %`, `+ -` |
| | `= <> != < > <= >=`, `LIKE`, `IN`, `BETWEEN`, `IS NULL` |
| lowest | `NOT`, `AND`, `OR` |
"""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple
from uuid import UUID

SQL_MAX: Final = 4_096
"""Characters."""
TOKENS_MAX: Final = 200
DEPTH_MAX: Final = 20
"""Parentheses inside one another."""
LIKE_TEXT_MAX: Final = 4_096
"""Characters of a text that is compared with a pattern: that takes long, while others wait."""

Fields = Mapping[tuple[str, str], object]
"""The values of a message by section (`h`, `p` or `a`) and name."""
Part = Callable[[Fields], Any]


class SqlError(Exception):
    """It is no condition."""


class _Token(NamedTuple):
    kind: str
    text: str


_TOKENS: Final = re.compile(
    r"""\s*(?:
    (?P<binary>0x[0-9A-Fa-f]+)
  | (?P<number>(?:\d+\.\d*|\.\d+|\d+)(?:[eE][+-]?\d+)?)
  | (?P<text>'(?:[^']|'')*'|"(?:[^"]|"")*")
  | (?P<name>\[[^\]]+\]|[A-Za-z_$][\w$]*(?:\.[A-Za-z_$][\w$]*)*)
  | (?P<sign><>|!=|<=|>=|[=<>+\-*/%(),])
)""",
    re.VERBOSE,
)
_WORDS: Final = frozenset(
    {"AND", "OR", "NOT", "LIKE", "ESCAPE", "IN", "BETWEEN", "IS", "NULL", "TRUE", "FALSE", "UTC"}
)
_SECTIONS: Final = {
    "h": "h",
    "header": "h",
    "p": "p",
    "properties": "p",
    "a": "a",
    "application_properties": "a",
}
_OF_JMS: Final = {
    "JMSCorrelationID": "p.correlation_id",
    "JMSMessageID": "p.message_id",
    "JMSPriority": "h.priority",
    "JMSTimestamp": "p.creation_time",
    "JMSType": "p.subject",
    "JMSXGroupID": "p.group_id",
}


def compile_sql(
    text: str, now_ms: Callable[[], int], *, is_jms: bool = False
) -> Callable[[Fields], bool]:
    """Return what says whether a message with these fields is wanted.

    now_ms: what `UTC()` means. is_jms: it is a selector of JMS.

    Raises:
        SqlError: `text` is no condition, or too long.
    """
    if len(text) > SQL_MAX:
        raise SqlError(f"the SQL filter is longer than {SQL_MAX} characters")
    tokens = _tokens(text)
    parser = _Parser(list(map(_from_jms, tokens)) if is_jms else tokens, now_ms)
    condition = parser.condition()
    parser.end()
    return lambda fields: condition(fields) is True


def _tokens(text: str) -> list[_Token]:
    found: list[_Token] = []
    at, text = 0, text.rstrip()
    while at < len(text):
        match = _TOKENS.match(text, at)
        if match is None or match.lastgroup is None:
            raise SqlError(f"the SQL filter has a syntax error at {text[at : at + 20]!r}")
        kind, word = match.lastgroup, match[match.lastgroup]
        found.append(_Token("word" if kind == "name" and word in _WORDS else kind, word))
        at = match.end()
        if len(found) > TOKENS_MAX:
            raise SqlError(f"the SQL filter has more than {TOKENS_MAX} tokens")
    return found


def _from_jms(token: _Token) -> _Token:
    """Translate a token of JMS, which has keywords in any case and its own names for fields."""
    kind, text = token
    if kind != "name":
        return token
    if text.upper() in _WORDS - {"UTC"}:
        return _Token("word", text.upper())
    if text not in _OF_JMS and text.startswith(("JMS", "amqp.annotation.")):
        raise SqlError(f"the field {text} is not supported")
    return _Token(kind, _OF_JMS.get(text, text))


class _Parser:
    """Goes through the tokens once; each method takes what it is named after."""

    def __init__(self, tokens: list[_Token], now_ms: Callable[[], int]) -> None:
        self._tokens = [*tokens, _Token("end", "")]
        self._at = self._depth = 0
        self._now_ms = now_ms

    def _take(self, *texts: str) -> str | None:
        """Take one of these words or signs, if it comes next."""
        token = self._tokens[self._at]
        if token.kind in {"word", "sign"} and token.text in texts:
            self._at += 1
            return token.text
        return None

    def _need(self, text: str) -> None:
        if not self._take(text):
            raise SqlError(
                f"the SQL filter has a syntax error: {text!r} is missing before "
                f"{self._tokens[self._at].text!r}"
            )

    def end(self) -> None:
        """Take the end.

        Raises:
            SqlError: there is more.
        """
        token = self._tokens[self._at]
        if token.kind != "end":
            raise SqlError(f"unexpected {token.text!r}")

    def condition(self) -> Part:
        """OR."""
        left = self._both()
        while self._take("OR"):
            left = _either(left, self._both())
        return left

    def _both(self) -> Part:
        left = self._negated()
        while self._take("AND"):
            left = _both(left, self._negated())
        return left

    def _negated(self) -> Part:
        if self._take("NOT"):
            return _negated(self._negated())
        return self._comparison()

    def _comparison(self) -> Part:
        left = self._sum()
        sign = self._take("=", "<>", "!=", "<", ">", "<=", ">=")
        if sign:
            return _compared(sign, left, self._sum())
        if self._take("IS"):
            is_negated = self._take("NOT")
            self._need("NULL")
            return lambda fields: (left(fields) is None) is not bool(is_negated)
        is_negated = self._take("NOT")
        if self._take("LIKE"):
            pattern, escape = self._text(), ""
            if self._take("ESCAPE"):
                escape = self._text()
                if len(escape) != 1:
                    raise SqlError("ESCAPE must be followed by a single character")
            found = _like(left, pattern, escape)
        elif self._take("IN"):
            self._need("(")
            wanted = [self._sum()]
            while self._take(","):
                wanted.append(self._sum())
            self._need(")")
            found = _compared("=", left, wanted[0])
            for one in wanted[1:]:
                found = _either(found, _compared("=", left, one))
        elif self._take("BETWEEN"):
            low = _compared(">=", left, self._sum())
            self._need("AND")
            found = _both(low, _compared("<=", left, self._sum()))
        elif is_negated:
            raise SqlError(
                "in this position, the keyword NOT must be followed by LIKE, IN or BETWEEN"
            )
        else:
            return left
        return _negated(found) if is_negated else found

    def _text(self) -> str:
        token = self._tokens[self._at]
        if token.kind != "text":
            raise SqlError(
                "the SQL filter has a syntax error: expected a quoted string, but found "
                f"{token.text!r}"
            )
        self._at += 1
        return _unquoted(token.text)

    def _sum(self) -> Part:
        left = self._product()
        while sign := self._take("+", "-"):
            left = _computed(sign, left, self._product())
        return left

    def _product(self) -> Part:
        left = self._signed()
        while sign := self._take("*", "/", "%"):
            left = _computed(sign, left, self._signed())
        return left

    def _signed(self) -> Part:
        if self._take("-"):
            return _computed("-", lambda _: 0, self._signed())
        if self._take("+"):
            return _computed("+", lambda _: 0, self._signed())
        return self._value()

    def _value(self) -> Part:
        if self._take("("):
            self._depth += 1
            if self._depth > DEPTH_MAX:
                raise SqlError(
                    f"the SQL filter has more than {DEPTH_MAX} levels of nested parentheses"
                )
            inner = self.condition()
            self._need(")")
            self._depth -= 1
            return inner
        if self._take("UTC"):
            self._need("(")
            self._need(")")
            now_ms = self._now_ms
            return lambda _: now_ms()
        word = self._take("TRUE", "FALSE")
        if word:
            return lambda _: word == "TRUE"
        kind, text = self._tokens[self._at]
        self._at += 1
        value: object
        match kind:
            case "name":
                return _field(text)
            case "number":
                value = int(text) if text.isdecimal() else float(text)
            case "text":
                value = _unquoted(text)
            case "binary":
                value = bytes.fromhex(text[2:].rjust(len(text) - 2 + len(text) % 2, "0"))
            case _:
                raise SqlError(f"unexpected {text!r}")
        return lambda _: value


def _unquoted(text: str) -> str:
    return text[1:-1].replace(text[0] * 2, text[0])


def _field(text: str) -> Part:
    """Return what looks a field up: without a section it is an application-property."""
    if text.startswith("["):
        place = "a", text[1:-1]
    else:
        section, dot, name = text.partition(".")
        place = (_SECTIONS[section], name) if dot and section in _SECTIONS else ("a", text)
    return lambda fields: fields.get(place)


def _either(left: Part, right: Part) -> Part:
    def value(fields: Fields) -> bool | None:
        one = left(fields)
        if one is True:
            return True
        other = right(fields)
        if other is True:
            return True
        return False if one is False and other is False else None

    return value


def _both(left: Part, right: Part) -> Part:
    def value(fields: Fields) -> bool | None:
        one = left(fields)
        if one is False:
            return False
        other = right(fields)
        if other is False:
            return False
        return True if one is True and other is True else None

    return value


def _negated(inner: Part) -> Part:
    def value(fields: Fields) -> bool | None:
        one = inner(fields)
        return not one if isinstance(one, bool) else None

    return value


_COMPARE: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "=": operator.eq,
    "<>": operator.ne,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
    "<=": operator.le,
    ">=": operator.ge,
}


def _compared(sign: str, left: Part, right: Part) -> Part:
    compare = _COMPARE[sign]

    def value(fields: Fields) -> bool | None:
        one, other = left(fields), right(fields)
        if one is None or other is None:
            return None
        kind = _kind(one)
        if kind is None or kind is not _kind(other):
            return False  # values without a kind, such as lists, can't be ordered
        return compare(one, other)

    return value


def _kind(value: object) -> type | None:
    """Return with what a value can be compared."""
    for kind in (bool, str, bytes, UUID):
        if isinstance(value, kind):
            return kind
    return float if isinstance(value, int | float) else None


_COMPUTE: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.truediv,
    "%": math.fmod,
}


def _computed(sign: str, left: Part, right: Part) -> Part:
    compute = _COMPUTE[sign]

    def value(fields: Fields) -> object:
        one, other = left(fields), right(fields)
        if _kind(one) is not float or _kind(other) is not float:
            return None
        try:
            return compute(float(one), float(other)) if sign == "*" else compute(one, other)
        except (ArithmeticError, ValueError):
            return None

    return value


def _like(left: Part, pattern: str, escape: str) -> Part:
    """Return what compares a text with a pattern.

    It is cut at each `%`, and each piece is found behind the one before it: one expression for all
    would try all combinations.
    """
    pieces, piece, at = [], "", 0
    while at < len(pattern):
        char = pattern[at]
        if char == escape:
            at += 1
            if at == len(pattern):
                raise SqlError("a LIKE pattern must not end with its ESCAPE character")
            piece += re.escape(pattern[at])
        elif char == "%":
            pieces.append(piece)
            piece = ""
        else:
            piece += "." if char == "_" else re.escape(char)
        at += 1
    pieces.append(piece)
    first, *inner = (re.compile(one, re.DOTALL) for one in pieces)
    last = re.compile(f"(?:{pieces[-1]})\\Z", re.DOTALL)

    def value(fields: Fields) -> bool | None:
        text = left(fields)
        if text is None:
            return None
        if not isinstance(text, str) or len(text) > LIKE_TEXT_MAX:
            return False
        if not inner:
            return first.fullmatch(text) is not None
        match = first.match(text)
        for one in (*inner[:-1], last):
            if match is None:
                return False
            match = one.search(text, match.end())
        return match is not None

    return value
