"""Times and time zones, as programs import them from `celery.utils.time`."""

from __future__ import annotations

import random
import time
from calendar import monthrange
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from leveret.tasks.clock import local_zone
from leveret.tasks.crontabs import weekday, yearmonth
from leveret.tasks.rates import per_second

__all__ = [
    "LocalTimezone",
    "adjust_timestamp",
    "delta_resolution",
    "ffwd",
    "get_exponential_backoff_interval",
    "humanize_seconds",
    "is_naive",
    "localize",
    "make_aware",
    "maybe_iso8601",
    "maybe_make_aware",
    "maybe_timedelta",
    "rate",
    "remaining",
    "timezone",
    "to_utc",
    "utcoffset",
    "weekday",
    "yearmonth",
]


class LocalTimezone(tzinfo):
    """The machine's time zone, by the C library."""

    def utcoffset(self, moment: datetime | None) -> timedelta:
        seconds = time.mktime(moment.replace(tzinfo=None).timetuple()) if moment else time.time()
        return timedelta(seconds=time.localtime(seconds).tm_gmtoff)

    def dst(self, moment: datetime | None) -> timedelta:
        return self.utcoffset(moment) + timedelta(seconds=time.timezone)

    def tzname(self, moment: datetime | None) -> str:
        return time.tzname[bool(self.dst(moment))]


class _Zone:
    """`timezone`: the zones that programs ask for."""

    utc: Final = ZoneInfo("UTC")

    @property
    def local(self) -> tzinfo:
        """The machine's zone."""
        return ZoneInfo(local_zone())

    def get_timezone(self, zone: str | tzinfo) -> tzinfo:
        """Return the zone of that name."""
        return ZoneInfo(zone) if isinstance(zone, str) else zone

    def tz_or_local(self, zone: str | tzinfo | None = None) -> tzinfo:
        """Return that zone, or the machine's."""
        return self.local if zone is None else self.get_timezone(zone)

    def to_local(
        self, moment: datetime, local: tzinfo | None = None, orig: tzinfo | None = None
    ) -> datetime:
        """Return a time in a local zone; one without a zone is in `orig`, or else in UTC."""
        return maybe_make_aware(moment, orig or UTC).astimezone(self.tz_or_local(local))

    def to_system(self, moment: datetime) -> datetime:
        """Return a time in the machine's zone."""
        return moment.astimezone()

    def to_local_fallback(self, moment: datetime) -> datetime:
        """Return a time in the machine's zone, which is also that of a time without one."""
        return self.to_local(moment, orig=self.local)


timezone: Final = _Zone()


def maybe_timedelta(delta: float | timedelta | None) -> timedelta | None:
    """Return a number of seconds as a `timedelta`."""
    return timedelta(seconds=delta) if isinstance(delta, int | float) else delta


def delta_resolution(moment: datetime, delta: timedelta) -> datetime:
    """Return a time cut to days, hours or minutes: the largest that `delta` has one of.

    Examples:
        >>> delta_resolution(datetime(2030, 1, 2, 7, 30, 5), timedelta(hours=2)).isoformat()
        '2030-01-02T07:00:00'
    """
    if delta >= timedelta(days=1):
        return moment.replace(hour=0, minute=0, second=0, microsecond=0)
    if delta >= timedelta(hours=1):
        return moment.replace(minute=0, second=0, microsecond=0)
    if delta >= timedelta(minutes=1):
        return moment.replace(second=0, microsecond=0)
    return moment


def remaining(
    start: datetime,
    ends_in: timedelta,
    now: datetime | None = None,
    relative: bool = False,  # noqa: FBT001, FBT002 - as in Celery
) -> timedelta:
    """Return how long it is until `ends_in` after `start`; relative: cut by `delta_resolution`."""
    end = start + ends_in
    if relative:
        end = delta_resolution(end, ends_in).replace(microsecond=0)
    return end.astimezone(UTC) - (now or datetime.now(UTC)).astimezone(UTC)


def rate(written: str | float | None) -> float:
    """Return how many a second `100/m`, `2/h` or `0.5/s` is; 0 is no limit."""
    return per_second(written) or 0


_UNITS: Final = (("day", 86_400), ("hour", 3600), ("minute", 60), ("second", 1))


def humanize_seconds(
    secs: float,
    prefix: str = "",
    sep: str = "",
    now: str = "now",
    microseconds: bool = False,  # noqa: FBT001, FBT002 - as in Celery
) -> str:
    """Return seconds for people.

    Examples:
        >>> humanize_seconds(60), humanize_seconds(7200, "in", " "), humanize_seconds(0)
        ('1.00 minute', 'in 2.00 hours', 'now')
    """
    for unit, seconds in _UNITS:
        if secs >= seconds:
            count = f"{secs / seconds:.2f}"
            return f"{prefix}{sep}{count} {unit}{'' if count == '1.00' else 's'}"
    return f"{prefix}{sep}{secs:.2f} seconds" if microseconds and secs > 0 else now


def maybe_iso8601(moment: datetime | str | None) -> datetime | None:
    """Return a time that may be written as text."""
    if isinstance(moment, str):
        return datetime.fromisoformat(moment) if moment else None
    return moment


def is_naive(moment: datetime) -> bool:
    """Whether a time names no zone."""
    return moment.utcoffset() is None


def make_aware(moment: datetime, tz: tzinfo) -> datetime:
    """Return the time that a clock in that zone shows so."""
    return moment.replace(tzinfo=tz)


def localize(moment: datetime, tz: tzinfo) -> datetime:
    """Return a time as it is in another zone."""
    return moment.astimezone(tz)


def to_utc(moment: datetime) -> datetime:
    """Return the time that a clock in UTC shows so."""
    return make_aware(moment, timezone.utc)


def maybe_make_aware(
    moment: datetime,
    tz: tzinfo | None = None,
    naive_as_utc: bool = True,  # noqa: FBT001, FBT002 - as in Celery
) -> datetime:
    """Return a time with a zone: one without is in UTC, and is given in `tz`."""
    if not is_naive(moment):
        return moment
    zone = tz or timezone.utc
    return to_utc(moment).astimezone(zone) if naive_as_utc else make_aware(moment, zone)


class ffwd:  # noqa: N801 - Celery's name
    """What is added to a time so that it has these fields: the next Monday, the first at seven.

    Examples:
        >>> (datetime(2030, 1, 2, 12, 0) + ffwd(weekday=0, hour=7)).isoformat()
        '2030-01-07T07:00:00'
    """

    def __init__(self, *, weeks: int = 0, weekday: int | None = None, **fields: int | None) -> None:
        self.days = 7 * weeks
        self.weekday = weekday
        self.fields = {name: value for name, value in fields.items() if value is not None}

    def __radd__(self, moment: date) -> date:
        fields = {"day": moment.day, **self.fields}
        year, month = fields.get("year", moment.year), fields.get("month", moment.month)
        fields["day"] = min(fields["day"], monthrange(year, month)[1])
        found = moment.replace(**fields)
        if self.weekday is not None:
            found += timedelta(days=(self.weekday - found.weekday()) % 7)
        return found + timedelta(days=self.days)


def utcoffset() -> float:
    """Return how many hours the local time is behind UTC; negative east of it."""
    return -time.localtime().tm_gmtoff / 3600


def adjust_timestamp(ts: float, offset: float, here: Callable[[], float] = utcoffset) -> float:
    """Return a time of day in seconds, told at another offset, as it is here."""
    return ts - (offset - here()) * 3600


def get_exponential_backoff_interval(
    factor: int,
    retries: int,
    maximum: int,
    full_jitter: bool = False,  # noqa: FBT001, FBT002 - as in Celery
) -> int:
    """Return the seconds before the next try; full_jitter: any number up to them."""
    most: int = max(min(maximum, factor * 2**retries), 0)
    return random.randrange(most + 1) if full_jitter else most  # noqa: S311 - for no secret
