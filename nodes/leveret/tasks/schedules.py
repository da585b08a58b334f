"""When periodic tasks are due: intervals, crontabs, the sun, and schedules of a program's own.

A schedule names moments, and does not count from the last run: whoever looks finds the same ones,
so several schedulers agree, and a tick has an identity.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from zoneinfo import ZoneInfo, available_timezones

from . import clock
from .crontabs import (
    Field,
    InvalidSchedule,
    ParseException,
    crontab_parser,
    numbers,
    weekday,
    yearmonth,
)
from .current import current_app
from .exceptions import ImproperlyConfigured
from .message import in_utc
from .utils.time import humanize_seconds

if TYPE_CHECKING:
    from leveret.tasks import App

__all__ = [
    "BaseSchedule",
    "ParseException",
    "as_schedule",
    "crontab",
    "crontab_parser",
    "from_wire",
    "maybe_schedule",
    "schedstate",
    "schedule",
    "solar",
    "to_wire",
    "weekday",
    "yearmonth",
]

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_YEARS_MAX: Final = 9
"""How far a crontab is looked through: February 29 comes back within eight years."""


class schedstate(NamedTuple):  # noqa: N801 - Celery's name
    """What `is_due` returns: whether to run now, and in how many seconds to look again."""

    is_due: bool
    next: float


class BaseSchedule:
    """The base class of schedules. A subclass defines `next_after`, or Celery's `is_due`.

    nowfun: the clock of this schedule; without it, the current time is used.

    Examples:
        >>> class OnTheHour(BaseSchedule):
        ...     def next_after(self, moment):
        ...         return moment.replace(minute=0, second=0, microsecond=0) + timedelta(hours=1)
        >>> OnTheHour().next_after(datetime(2030, 1, 1, 7, 30, tzinfo=UTC)).hour
        8
    """

    _zone: tzinfo | None = None

    def __init__(
        self, nowfun: Callable[[], datetime] | None = None, app: App | None = None
    ) -> None:
        self.nowfun = nowfun
        self._app = app

    @property
    def app(self) -> App:
        """The app that this schedule belongs to, by default the current one."""
        found: App = self._app or current_app()
        return found

    @app.setter
    def app(self, app: App) -> None:
        self._app = app

    @property
    def tz(self) -> tzinfo:
        """The time zone: its own, or the app's."""
        return self.app.timezone if self._zone is None else self._zone

    @tz.setter
    def tz(self, zone: tzinfo | None) -> None:
        self._zone = zone

    def now(self) -> datetime:
        """Return the current time, with a time zone."""
        return clock.now() if self.nowfun is None else in_utc(self.nowfun())

    def maybe_make_aware(self, dt: datetime) -> datetime:
        """Return a time with a zone; a time without one is in UTC."""
        return in_utc(dt).astimezone(self.tz) if dt.tzinfo is None else dt

    def to_local(self, dt: datetime) -> datetime:
        """Return a time in the zone of this schedule."""
        return in_utc(dt).astimezone(self.tz)

    def next_after(self, moment: datetime) -> datetime:
        """Return the first time after `moment` at which it is due; both are in UTC."""
        _, wait_s = self.is_due(moment)
        return moment + timedelta(seconds=max(wait_s, 1.0))

    def is_due(self, last_run_at: datetime) -> schedstate:
        """Return whether it is due again since its last run, and when to ask next."""
        wait_s = self.remaining_estimate(last_run_at).total_seconds()
        if wait_s > 0:
            return schedstate(is_due=False, next=wait_s)
        return schedstate(is_due=True, next=self.remaining_estimate(self.now()).total_seconds())

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        """Return the time until the first run after `last_run_at`; negative if it was missed."""
        return self.next_after(in_utc(last_run_at)) - self.now()

    def latest(self, since: datetime, now: datetime) -> datetime | None:
        """Return the last time after `since` and up to `now` at which it was due."""
        if type(self).next_after is BaseSchedule.next_after:  # it knows nothing of the past
            return now if self.is_due(since)[0] else None
        span = timedelta(minutes=1)
        while True:  # looks back twice as far each time, so that there are few in between
            begin = max(since, now - span)
            due = self.next_after(begin)
            if due <= now:
                while (following := self.next_after(due)) <= now:
                    due = following
                return due
            if begin == since:
                return None
            span *= 2


class schedule(BaseSchedule):  # noqa: N801 - Celery's name
    """Every so many seconds, or a `timedelta`; the moments are multiples since 1970, in UTC.

    Examples:
        >>> schedule(30).next_after(datetime(2030, 1, 1, 12, 0, 31, tzinfo=UTC)).second
        0
    """

    def __init__(
        self,
        run_every: float | timedelta,
        relative: bool = False,  # noqa: FBT001, FBT002 - as in Celery
        nowfun: Callable[[], datetime] | None = None,
        app: App | None = None,
    ) -> None:
        super().__init__(nowfun, app)
        self.relative = relative
        self.run_every = (
            run_every if isinstance(run_every, timedelta) else timedelta(seconds=run_every)
        )
        if self.run_every <= timedelta():
            raise ImproperlyConfigured(
                f"a schedule's interval must be longer than 0, not {run_every}"
            )

    @property
    def seconds(self) -> float:
        """The interval."""
        return self.run_every.total_seconds()

    @property
    def human_seconds(self) -> str:
        """The interval in words."""
        return humanize_seconds(self.seconds)

    def next_after(self, moment: datetime) -> datetime:
        return EPOCH + ((moment - EPOCH) // self.run_every + 1) * self.run_every

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        # Whoever asks by the last run counts from there, as Celery's schedulers do.
        return in_utc(last_run_at) + self.run_every - self.now()

    def is_due(self, last_run_at: datetime) -> schedstate:
        wait_s = self.remaining_estimate(last_run_at).total_seconds()
        return schedstate(is_due=wait_s <= 0, next=wait_s if wait_s > 0 else self.seconds)

    def __eq__(self, other: object) -> bool:
        return self.run_every == (other.run_every if isinstance(other, schedule) else other)

    def __hash__(self) -> int:
        return hash(self.run_every)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.run_every, self.relative, self.nowfun)

    def __repr__(self) -> str:
        return f"<every {self.seconds:g} s>"


def _zone_of(moment: datetime) -> tzinfo:
    """The zone that a program's own clock means."""
    if moment.tzinfo is not None:
        return moment.tzinfo
    if abs(in_utc(moment) - clock.now()) < timedelta(minutes=1):
        return UTC
    raise ImproperlyConfigured(
        "the crontab's `nowfun` function returns a naive datetime. Remove `nowfun`, and pass a "
        "time zone instead, such as tz=ZoneInfo('Europe/Berlin')"
    )


class crontab(BaseSchedule):  # noqa: N801 - Celery's name
    """At the minutes that fit all fields, in the app's time zone.

    A time that a change of the clocks leaves out comes when the clocks have changed, and one that
    it repeats comes once, unless it is every hour.

    Examples:
        >>> nightly = crontab(hour=7, minute=30, day_of_week="mon-fri")
        >>> nightly.next_after(datetime(2030, 1, 5, tzinfo=UTC)).isoformat()
        '2030-01-07T07:30:00+00:00'
    """

    def __init__(
        self,
        minute: Field = "*",
        hour: Field = "*",
        day_of_week: Field = "*",
        day_of_month: Field = "*",
        month_of_year: Field = "*",
        *,
        nowfun: Callable[[], datetime] | None = None,
        app: App | None = None,
        tz: tzinfo | None = None,
    ) -> None:
        super().__init__(nowfun, app)
        if tz is not None:
            self.tz = tz
        elif nowfun is not None and self._zone is None:
            self.tz = _zone_of(nowfun())
        # Celery's names, by which packages store a crontab.
        self._orig_minute, self._orig_hour = minute, hour
        self._orig_day_of_week, self._orig_day_of_month = day_of_week, day_of_month
        self._orig_month_of_year = month_of_year
        self.minute = numbers(minute, 0, 59, "minute")
        self.hour = numbers(hour, 0, 23, "hour")
        self.day_of_week = numbers(day_of_week, 0, 6, "day_of_week")
        self.day_of_month = numbers(day_of_month, 1, 31, "day_of_month")
        self.month_of_year = numbers(month_of_year, 1, 12, "month_of_year")

    @classmethod
    def from_string(cls, text: str) -> crontab:
        """Return what a line of cron says: minute, hour, day of month, month, day of week.

        Raises:
            ImproperlyConfigured: it has not five fields.
        """
        fields = text.split()
        if len(fields) != 5:
            raise ImproperlyConfigured(
                f"a crontab must have five fields, not {len(fields)}: {text!r}"
            )
        minute, hour, day, month, weekday = fields
        return cls(minute, hour, weekday, day, month)

    @property
    def _written(self) -> tuple[Field, ...]:
        """The fields in the order of cron."""
        days = self._orig_day_of_month, self._orig_month_of_year, self._orig_day_of_week
        return self._orig_minute, self._orig_hour, *days

    def remaining_delta(self, last_run_at: datetime) -> tuple[datetime, timedelta, datetime]:
        """Return the last run, the time from it until the next run, and the current time."""
        last_run_at = in_utc(last_run_at)
        return last_run_at, self.next_after(last_run_at) - last_run_at, self.now()

    def is_due(self, last_run_at: datetime) -> schedstate:
        """Do as others, but skip a run that is later than `beat_cron_starting_deadline` allows."""
        found, deadline_s = super().is_due(last_run_at), self.app.conf.beat_cron_starting_deadline
        if not found.is_due or deadline_s is None:
            return found
        since = self.now() - timedelta(seconds=deadline_s)
        return found._replace(is_due=self.latest(since, self.now()) is not None)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, crontab):
            return NotImplemented
        return self._fields() == other._fields()

    def __hash__(self) -> int:
        return hash(repr(self._fields()))

    def _fields(self) -> tuple[object, ...]:
        days = self.day_of_week, self.day_of_month, self.month_of_year
        return self.minute, self.hour, *days, self._zone

    def __reduce__(self) -> tuple[Any, ...]:
        minute, hour, day, month, weekday = self._written
        return _crontab, (type(self), (minute, hour, weekday, day, month), self._zone)

    def __repr__(self) -> str:
        return f"<crontab: {' '.join(str(one) for one in self._written)} (m/h/dM/MY/d)>"

    def _is_day(self, moment: datetime) -> bool:
        return (
            moment.month in self.month_of_year
            and moment.day in self.day_of_month
            and moment.isoweekday() % 7 in self.day_of_week
        )

    def next_after(self, moment: datetime) -> datetime:
        zone = self.tz
        if len(self.hour) == 24:
            return self._next_in_any_hour(moment, zone)
        local = moment.astimezone(zone).replace(tzinfo=None, second=0, microsecond=0)
        end = local.year + _YEARS_MAX
        # An hour back: where clocks were set back, a time of before may be behind the moment.
        day = (local - timedelta(hours=1)).replace(hour=0, minute=0)
        while day.year < end:
            if self._is_day(day):
                for hour in sorted(self.hour):
                    for minute in sorted(self.minute):
                        due = day.replace(hour=hour, minute=minute, tzinfo=zone).astimezone(UTC)
                        if due > moment:
                            return due
            day += timedelta(days=1)
        raise self._never()

    def _next_in_any_hour(self, moment: datetime, zone: tzinfo) -> datetime:
        """By the clock that is never changed: each hour that there is has its minutes."""
        due = moment.replace(second=0, microsecond=0) + timedelta(minutes=1)
        end = due + timedelta(days=366 * _YEARS_MAX)
        while due < end:
            local = due.astimezone(zone)
            if not self._is_day(local):
                due += timedelta(minutes=60 - local.minute)
            elif local.minute not in self.minute:
                due += timedelta(minutes=1)
            else:
                return due
        raise self._never()

    def _never(self) -> ImproperlyConfigured:
        return ImproperlyConfigured(
            f"the schedule {self!r} will never be due: there is no such day"
        )


def _crontab(kind: type[crontab], fields: tuple[Field, ...], tz: tzinfo | None) -> crontab:
    return kind(*fields, tz=tz)


_SUN: Final[dict[str, tuple[str, str]]] = {
    "dawn_astronomical": ("next_rising", "-18"),
    "dawn_nautical": ("next_rising", "-12"),
    "dawn_civil": ("next_rising", "-6"),
    "sunrise": ("next_rising", "-0:34"),
    "solar_noon": ("next_transit", "0"),
    "sunset": ("next_setting", "-0:34"),
    "dusk_civil": ("next_setting", "-6"),
    "dusk_nautical": ("next_setting", "-12"),
    "dusk_astronomical": ("next_setting", "-18"),
}
"""What the sun does, and where its horizon then is: refraction lifts it by 34 minutes of arc."""


class solar(BaseSchedule):  # noqa: N801 - Celery's name
    """When the sun does something at a place: `solar("sunset", -37.8, 144.9)`.

    Near the poles it is not due on days on which the sun does not do it. Needs `ephem`.
    """

    _all_events = frozenset(_SUN)  # packages offer them, by Celery's name

    def __init__(
        self,
        event: str,
        lat: float,
        lon: float,
        nowfun: Callable[[], datetime] | None = None,
        app: App | None = None,
    ) -> None:
        super().__init__(nowfun, app)
        if event not in _SUN:
            raise InvalidSchedule(
                f"there is no solar event {event!r}. The events are: {', '.join(_SUN)}"
            )
        if not (-90 <= lat <= 90 and -180 <= lon <= 180):
            raise InvalidSchedule(
                "a solar schedule needs a latitude from -90 to 90 and a longitude from -180 to "
                f"180, not {lat} and {lon}"
            )
        try:
            import ephem  # noqa: PLC0415 - optional
        except ImportError:
            raise ImproperlyConfigured("solar schedules need ephem: pip install ephem") from None
        self.event, self.lat, self.lon = event, lat, lon
        self._ephem = ephem

    def next_after(self, moment: datetime) -> datetime:
        ephem, (motion, horizon) = self._ephem, _SUN[self.event]
        place = ephem.Observer()
        place.lat, place.lon, place.horizon, place.pressure = (
            str(self.lat),
            str(self.lon),
            horizon,
            0,
        )
        for day in range(370):
            place.date = moment.astimezone(UTC).replace(tzinfo=None) + timedelta(days=day)
            # At dawn the centre of the sun counts, at sunrise its edge.
            options = {"use_center": True} if "-" in horizon and ":" not in horizon else {}
            try:
                found = getattr(place, motion)(ephem.Sun(), **options)
            except ephem.CircumpolarError:
                continue
            due: datetime = found.datetime().replace(tzinfo=UTC, microsecond=0)
            if due > moment:
                return due
        raise ImproperlyConfigured(f"the schedule {self!r} will never be due")

    def __repr__(self) -> str:
        return f"<solar: {self.event} at {self.lat}, {self.lon}>"


def as_schedule(written: object, zone: tzinfo) -> BaseSchedule:
    """Return the schedule that a setting means: seconds, a `timedelta`, or one of the above.

    Raises:
        ImproperlyConfigured: it is none.
    """
    if isinstance(written, str):
        with suppress(ValueError):
            written = float(written)
    if isinstance(written, int | float | timedelta):
        return schedule(written)
    if isinstance(written, crontab) and written._zone is None:
        written.tz = zone
    if isinstance(written, BaseSchedule):
        return written
    if hasattr(written, "is_due"):
        return _Foreign(written)
    raise ImproperlyConfigured(
        "a schedule must be a number of seconds, a timedelta, crontab(…) or solar(…), not "
        f"{written!r}"
    )


def maybe_schedule(
    written: object,
    relative: bool = False,  # noqa: FBT001, FBT002 - as in Celery
    app: App | None = None,
) -> Any:
    """Return the schedule for a number of seconds or a `timedelta`; another value as it is."""
    if isinstance(written, int | float | timedelta):
        return schedule(written, relative, app=app)
    if isinstance(written, BaseSchedule) and app is not None:
        written.app = app
    return written


def to_wire(written: BaseSchedule) -> dict[str, Any]:
    """Return a schedule as plain values.

    Raises:
        ImproperlyConfigured: it is one of the program's own.

    Examples:
        >>> to_wire(crontab(minute=30))
        {'crontab': ['30', '*', '*', '*', '*'], 'tz': None}
    """
    if isinstance(written, schedule):
        return {"every": written.run_every.total_seconds()}
    if isinstance(written, crontab):
        fields = [
            str(one) if isinstance(one, int | str) else ",".join(map(str, one))
            for one in written._written
        ]
        zone = None if written._zone is None else str(written._zone)
        if zone is not None and zone not in available_timezones():
            raise ImproperlyConfigured(
                f"crontab: the time zone {zone} has no name, so it cannot be sent to the "
                "scheduler. Use a named time zone such as ZoneInfo('Europe/Berlin')"
            )
        return {"crontab": fields, "tz": zone}
    if isinstance(written, solar):
        return {"solar": [written.event, written.lat, written.lon]}
    raise ImproperlyConfigured(
        f"cannot add the schedule {written!r} at run time, because it is not an interval, a "
        "crontab or a solar schedule. Define it in beat_schedule instead"
    )


def from_wire(told: Mapping[str, Any]) -> BaseSchedule:
    """Return the schedule that `to_wire` gave.

    Raises:
        KeyError, ValueError, ImproperlyConfigured: it is none.

    Examples:
        >>> from_wire(to_wire(schedule(30)))
        <every 30 s>
    """
    if "every" in told:
        return schedule(told["every"])
    if "solar" in told:
        return solar(*told["solar"])
    minute, hour, day, month, weekday = told["crontab"]
    zone = ZoneInfo(told["tz"]) if told.get("tz") else None
    return crontab(minute, hour, weekday, day, month, tz=zone)


class _Foreign(BaseSchedule):
    """A schedule of Celery's kind that is not one of ours."""

    def __init__(self, written: object) -> None:
        super().__init__()
        self._written = written

    def is_due(self, last_run_at: datetime) -> schedstate:
        return schedstate(*self._written.is_due(last_run_at))  # type: ignore[attr-defined]

    def __repr__(self) -> str:
        return repr(self._written)
