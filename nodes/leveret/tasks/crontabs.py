"""The fields of a crontab: from `mon-fri` or `*/5` to numbers. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from .exceptions import ImproperlyConfigured

_DAYS: Final = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_MONTHS: Final = (
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
)  # fmt: skip


def weekday(name: str) -> int:
    """Return the number of a day of the week: 0 for Sunday.

    Raises:
        KeyError: there is no such day.
    """
    return _number_in(_DAYS, name)


def yearmonth(name: str) -> int:
    """Return the number of a month: 1 for January.

    Raises:
        KeyError: there is no such month.
    """
    return _number_in(_MONTHS, name) + 1


def _number_in(names: tuple[str, ...], name: str) -> int:
    if name[:3].lower() not in names:
        raise KeyError(name)
    return names.index(name[:3].lower())


_PART: Final = re.compile(r"(?:\*|(\w+)(?:-(\w+))?)(?:/(\d+))?")

Field = int | str | Iterable[int]


class InvalidSchedule(ImproperlyConfigured, ValueError):
    """A schedule can't be like that."""


class ParseException(InvalidSchedule):
    """A field of a crontab isn't valid."""


class crontab_parser:  # noqa: N801 - Celery's name
    """Turns a field of a crontab into numbers: `max_` of them, beginning with `min_`.

    Examples:
        >>> sorted(crontab_parser(24).parse("22-2,8-12/2"))
        [0, 1, 2, 8, 10, 12, 22, 23]
    """

    ParseException = ParseException

    def __init__(self, max_: int = 60, min_: int = 0) -> None:
        self.min_, self.max_ = min_, max_

    def parse(self, spec: str) -> set[int]:
        """Return the numbers that a field means.

        Raises:
            ParseException: it isn't valid.
        """
        return {number for part in spec.split(",") for number in self._part(part)}

    def _part(self, part: str) -> list[int]:
        match = _PART.fullmatch(part)
        if match is None:
            raise ParseException(
                f"{part!r} is not a valid part of a crontab; write something like '*', '*/5', "
                "'3', '1-5' or '1-5/2'"
            )
        low, high, step = match.groups()
        every = list(range(self.min_, self.min_ + self.max_))
        if low is not None:
            begin = self._number(low)
            # As in cron, `3/5` is every fifth one from 3 on.
            end = self._number(high) if high else (every[-1] if step else begin)
            if end < begin:  # 22-2 goes past the end
                every = every[begin - self.min_ :] + every[: end - self.min_ + 1]
            else:
                every = every[begin - self.min_ : end - self.min_ + 1]
        if step and not int(step):
            raise ParseException(f"{part!r} is invalid, because the step after '/' must not be 0")
        return every[:: int(step or 1)]

    def _number(self, text: str) -> int:
        found = int(text) if text.isdecimal() else None
        for named in (yearmonth, weekday):
            if found is None:
                with suppress(KeyError):
                    found = named(text)
        if found is None or not self.min_ <= found < self.min_ + self.max_:
            raise ParseException(
                f"the crontab value {text!r} must be a number from {self.min_} to "
                f"{self.min_ + self.max_ - 1}"
            )
        return found


def numbers(written: Field, first: int, last: int, what: str) -> set[int]:
    """Return the numbers that a field of a crontab means.

    Raises:
        ParseException: it isn't valid.
    """
    if isinstance(written, str):
        text = written.replace(" ", "")
        if what == "day_of_week":  # 7 is Sunday, too
            text = re.sub(r"(?<![/\w])7\b", "0", text.replace("0-7", "*"))
        try:
            return crontab_parser(last - first + 1, first).parse(text)
        except ParseException as error:
            raise ParseException(f"crontab({what}={written!r}): {error}") from None
    found = {written} if isinstance(written, int) else set(written)
    if what == "day_of_week":
        found = {0 if one == 7 else one for one in found}
    if not found or not found <= set(range(first, last + 1)):
        raise ParseException(
            f"crontab({what}={written!r}): the value must be a number from {first} to {last}"
        )
    return found
