r"""The regular expressions that people write over names and routing keys. Pure.

They are PCRE's, as in RabbitMQ, and like there a search is given up after so many steps: then it
has found nothing. Steps are counted, not timed, so that all nodes say the same of a name.

Classes such as `\w`, `\d` and `[[:alpha:]]` match ASCII only, as there; with `(?u)` in front they
match the letters and digits of all languages.

What Python's `re` reads otherwise keeps the meaning that it has there: `\Z` is the very end, `\v`
the vertical tab, `\U0001f407` a character.
"""

from __future__ import annotations

import re
from typing import Final

import pcre2

STEPS_MAX: Final = 20_000
"""Steps of one search: some milliseconds. Expressions that suit their names take hundreds."""
GIVEN_UP_MAX: Final = 65_536
"""Names remembered for which a search was given up; at the limit all are searched again."""
GIVEN_UP_CHARACTERS_MAX: Final = 2 << 20
"""Of these names together."""
PATTERN_MAX: Final = 131_072
"""Characters. PCRE2 can't compile expressions of half this size, apart from their comments."""

_ESCAPE: Final = re.compile(
    r"\\(?:(?P<end>Z)|(?P<tab>v)|U(?P<eight>[0-9A-Fa-f]{8})|x\{(?P<hex>[0-9A-Fa-f]{1,6})\}|.)",
    re.DOTALL,
)
_UNICODE_FLAG: Final = re.compile(r"\A\(\?([aimsx]*)u([aimsx]*)\)")
_NO_TEXT: Final = re.compile("[\ud800-\udfff]")


class Pattern:
    """An expression, ready to be looked for in names."""

    def __init__(self, text: str) -> None:
        """Read the expression.

        Raises:
            ValueError: it is none: what is wrong with it, and at which character.
        """
        if len(text) > PATTERN_MAX:
            raise ValueError("regular expression is too large", PATTERN_MAX)
        if found := _NO_TEXT.search(text):
            raise ValueError("the pattern is not valid UTF-8", found.start())
        classes = pcre2.UNICODE if _UNICODE_FLAG.match(text) else pcre2.ASCII
        try:
            # Compiled to machine code it would count other steps on each kind of processor.
            self._compiled = pcre2.compile(
                f"(*LIMIT_MATCH={STEPS_MAX}){_for_pcre(text)}", flags=classes, jit=False
            )
        except pcre2.PatternError:
            raise ValueError(*_problem(text)) from None
        self._given_up: set[str] = set()
        self._given_up_characters = 0

    def is_in(self, name: str) -> bool:
        """Say whether the expression is found anywhere in `name`.

        Octets that are no text (`surrogateescape`) are characters that are no letters.
        """
        if name in self._given_up:
            return False
        subject = name if name.isascii() else _NO_TEXT.sub("\ufffd", name)
        try:
            return self._compiled.search(subject) is not None
        except pcre2.LibraryError:
            # All but too many steps is a recursion without an end.
            self._given_up_characters += len(name)
            is_full = self._given_up_characters > GIVEN_UP_CHARACTERS_MAX
            if is_full or len(self._given_up) >= GIVEN_UP_MAX:
                self._given_up.clear()
                self._given_up_characters = len(name)
            self._given_up.add(name)
            return False

    def gives_up(self, name: str) -> bool:
        """Say whether `name` takes more steps than a search may have."""
        return not self.is_in(name) and name in self._given_up


def _for_pcre(text: str) -> str:
    text = _UNICODE_FLAG.sub(lambda found: f"(?{found[1]}{found[2]})", text)
    return _ESCAPE.sub(_escape, text)


def _escape(found: re.Match[str]) -> str:
    if found["end"]:
        return r"\z"
    if found["tab"]:
        return r"\x0b"
    digits = found["eight"] or found["hex"]
    if digits and int(digits, 16) < 0x110000:
        return re.escape(chr(int(digits, 16)))
    return found[0]


def _problem(text: str) -> tuple[str, int]:
    """Return what PCRE2 says of an expression that it refuses, with the place as it was written."""
    try:
        pcre2.compile(text, jit=False)
    except pcre2.PatternError as error:
        return error.msg.partition("; ")[2], error.pos
    return "not an expression", 0
