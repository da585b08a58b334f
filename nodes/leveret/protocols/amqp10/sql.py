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
from itertools import groupby
from typing import Any, Final, NamedTuple
from uuid import UUID

SQL_MAX: Final = 4_096
"""Characters."""
TOKENS_MAX: Final = 200
DEPTH_MAX: Final = 20
"""Parentheses inside one another."""
LIKE_TEXT_MAX: Final = 4_096
"""Characters of a text that is compared with a pattern: that takes long, while others wait."""
LIKE_SEARCHED_MAX: Final = 256
"""Other characters in the parts of a filter's patterns that have a `_` and stand between two `%`.
Each of them may be compared with each character of a text."""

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
  | (?P<name>\[[^\]]+\]|(?!\d)[\w$]+(?:\.(?!\d)[\w$]+)*)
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
_AFTER_A_NAME: Final = frozenset(
    {*"=<>+-*/%", "<>", "!=", "<=", ">=", "IS", "NOT", "LIKE", "IN", "BETWEEN"}
)
_JMS_NUMBER: Final = re.compile(r"[lLfFdD]\b")
_OF_JMS: Final[dict[str, tuple[tuple[str, str], Callable[[Any], object]]]] = {
    "JMSCorrelationID": (("p", "correlation_id"), lambda value: value),
    "JMSDeliveryMode": (("h", "durable"), lambda on: "PERSISTENT" if on else "NON_PERSISTENT"),
    "JMSDestination": (("p", "to"), lambda value: value),
    "JMSExpiration": (("p", "absolute_expiry_time"), lambda value: value or 0),
    "JMSMessageID": (("p", "message_id"), lambda value: value),
    "JMSPriority": (("h", "priority"), lambda value: value),
    "JMSReplyTo": (("p", "reply_to"), lambda value: value),
    "JMSTimestamp": (("p", "creation_time"), lambda value: value or 0),
    "JMSType": (("p", "subject"), lambda value: value),
    "JMSXGroupID": (("p", "group_id"), lambda value: value),
    "JMSXGroupSeq": (("p", "group_sequence"), lambda value: value),
    "JMSXUserID": (
        ("p", "user_id"),
        lambda value: value.decode(errors="replace") if isinstance(value, bytes) else value,
    ),
}
"""The fields of JMS: where each is in a message, and how JMS shows its value."""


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
    if is_jms and not text.strip():
        return lambda _: True  # JMS takes an empty selector for none
    tokens = _tokens(text, is_jms=is_jms)
    if is_jms:
        tokens = list(map(_from_jms, tokens, [*tokens[1:], _Token("end", "")]))
    parser = _Parser(tokens, now_ms, is_jms=is_jms)
    condition = parser.condition()
    parser.end()
    return lambda fields: condition(fields) is True


def _tokens(text: str, *, is_jms: bool) -> list[_Token]:
    found: list[_Token] = []
    at, text = 0, text.rstrip()
    while at < len(text):
        match = _TOKENS.match(text, at)
        if match is None or match.lastgroup is None:
            raise SqlError(f"the SQL filter has a syntax error at {text[at : at + 20]!r}")
        kind, word = match.lastgroup, match[match.lastgroup]
        found.append(_Token("word" if kind == "name" and word in _WORDS else kind, word))
        at = match.end()
        if is_jms and kind in {"number", "binary"} and _JMS_NUMBER.match(text, at):
            at += 1  # Java's suffix for the type
            if text[at - 1] not in "lL":
                found[-1] = _Token(kind, repr(float(word)))
        if len(found) > TOKENS_MAX:
            raise SqlError(f"the SQL filter has more than {TOKENS_MAX} tokens")
    return found


def _from_jms(token: _Token, following: _Token) -> _Token:
    """Translate a token of JMS, which has keywords in any case and its own names for fields."""
    kind, text = token
    if text.startswith('"') and following.text.upper() in _AFTER_A_NAME:
        # Qpid and Artemis quote names like this. As a string, `"a-b" <> 'c'` would always be true.
        kind, text = "name", _unquoted(text)
        if not text.startswith("JMS"):
            return _Token(kind, f"[{text}]")
    if kind == "binary":
        return _Token("hex", text)
    if kind == "number" and re.fullmatch("0[0-7]+", text):
        return _Token(kind, str(int(text, 8)))
    if kind != "name":
        return token
    if text.upper() in _WORDS - {"UTC"}:
        return _Token("word", text.upper())
    if text in _OF_JMS:
        return _Token("jms", text)
    if text.startswith(("JMS", "amqp.annotation.")):
        raise SqlError(f"the field {text} is not supported")
    return token


class _Parser:
    """Goes through the tokens once; each method takes what it is named after."""

    def __init__(self, tokens: list[_Token], now_ms: Callable[[], int], *, is_jms: bool) -> None:
        self._tokens = [*tokens, _Token("end", "")]
        self._at = self._depth = self._searched = 0
        self._is_jms = is_jms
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
            pieces = _pieces(pattern, escape)
            self._searched += sum(one.searched for one in pieces[1:-1])
            if self._searched > LIKE_SEARCHED_MAX:
                raise SqlError(
                    "the LIKE patterns take too long to match: the parts that contain `_` and "
                    f"stand between two `%` may have {LIKE_SEARCHED_MAX} other characters in all"
                )
            found = _like(left, pieces)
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
            left = _computed("//" if sign == "/" and self._is_jms else sign, left, self._signed())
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
            case "jms":
                place, show = _OF_JMS[text]
                return lambda fields: show(fields.get(place))
            case "hex":
                value = int(text, 16)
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


def _divide(one: float, other: float) -> float:
    """Divide; whole numbers without a remainder give an exact result."""
    is_whole = isinstance(one, int) and isinstance(other, int) and not one % other
    return one // other if is_whole else one / other


def _remainder(one: float, other: float) -> float:
    """Return the remainder with the sign of `one`, as SQL and Java do."""
    if isinstance(one, int) and isinstance(other, int):
        return one % abs(other) if one >= 0 else -(-one % abs(other))
    return math.fmod(one, other)


def _divide_as_java(one: float, other: float) -> float:
    if isinstance(one, int) and isinstance(other, int):
        return (one - _remainder(one, other)) // other
    return one / other


_COMPUTE: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": _divide,
    "//": _divide_as_java,
    "%": _remainder,
}


def _computed(sign: str, left: Part, right: Part) -> Part:
    compute = _COMPUTE[sign]

    def value(fields: Fields) -> object:
        one, other = left(fields), right(fields)
        if _kind(one) is not float or _kind(other) is not float:
            return None
        try:
            return compute(one, other)
        except (ArithmeticError, ValueError):
            return None

    return value


class _Piece:
    """A part of a LIKE pattern without `%`; None stands for `_`."""

    def __init__(self, chars: list[str | None]) -> None:
        self.size = len(chars)
        self._plain = "".join(filter(None, chars))
        self.searched = 0
        """How many characters a search may compare at each position of a text."""
        self._pattern: re.Pattern[str] | None = None
        if len(self._plain) < self.size:
            self.searched = len(self._plain)
            runs = ((is_any, list(run)) for is_any, run in groupby(chars, operator.not_))
            parts = (
                f".{{{len(run)}}}" if is_any else re.escape("".join(filter(None, run)))
                for is_any, run in runs
            )
            self._pattern = re.compile("".join(parts), re.DOTALL)

    def is_at(self, text: str, at: int) -> bool:
        if self._pattern is None:
            return text.startswith(self._plain, at)
        return self._pattern.match(text, at) is not None

    def find(self, text: str, start: int, stop: int) -> int:
        """As `str.find`."""
        if self._pattern is None:
            return text.find(self._plain, start, stop)
        match = self._pattern.search(text, start, stop)
        return -1 if match is None else match.start()


def _pieces(pattern: str, escape: str) -> list[_Piece]:
    """Cut a pattern at each `%`: one expression for all pieces would try all combinations."""
    pieces: list[list[str | None]] = [[]]
    chars = iter(pattern)
    for char in chars:
        if char == escape:
            escaped = next(chars, None)
            if escaped is None:
                raise SqlError("a LIKE pattern must not end with its ESCAPE character")
            pieces[-1].append(escaped)
        elif char != "%":
            pieces[-1].append(None if char == "_" else char)
        elif pieces[-1] or len(pieces) == 1:
            pieces.append([])
    return list(map(_Piece, pieces))


def _like(left: Part, pieces: list[_Piece]) -> Part:
    first, inner, last = pieces[0], pieces[1:-1], pieces[-1]

    def value(fields: Fields) -> bool | None:
        text = left(fields)
        if text is None:
            return None
        if not isinstance(text, str) or len(text) > LIKE_TEXT_MAX:
            return False
        if first is last:
            return len(text) == first.size and first.is_at(text, 0)
        at, stop = first.size, len(text) - last.size
        if at > stop or not first.is_at(text, 0) or not last.is_at(text, stop):
            return False
        for piece in inner:
            at = piece.find(text, at, stop)
            if at < 0:
                return False
            at += piece.size
        return True

    return value
