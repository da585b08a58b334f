"""Says in a datetime's tag which zone it has. The body has only the offset."""

from __future__ import annotations

from datetime import datetime
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from leveret.client.type_tags import Tag, ValueChanged

_PREFIX: Final = "zone:"


def zone_name(value: datetime) -> str | None:
    """Return the name of a datetime's zone, if its offset can't stand for it."""
    zone = value.tzinfo
    return zone.key if isinstance(zone, ZoneInfo) and zone.key != "UTC" else None


def tag_with_zone(value: datetime) -> Tag | None:
    """Return the tag of a datetime, if it has a `zone_name`."""
    name = zone_name(value)
    return None if name is None else Tag("datetime", bases=(_PREFIX + name,))


def has_zone(tag: Tag) -> bool:
    """Return whether a tag is from `tag_with_zone`."""
    return bool(tag.bases) and tag.bases[0].startswith(_PREFIX)


def restore_zone(value: datetime, tag: Tag) -> datetime:
    """Return the same instant in the tag's zone.

    Raises:
        ValueChanged: this machine doesn't know the zone.
    """
    name = tag.bases[0].removeprefix(_PREFIX)
    try:
        zone = ZoneInfo(name)
    except ZoneInfoNotFoundError:
        raise ValueChanged(
            f"a time in the zone {name} was sent, which this machine doesn't know. Run "
            "`pip install -U tzdata` here, or send the time in UTC"
        ) from None
    for fold in 0, 1:  # `astimezone` would move a time that a change of clocks skips
        local = value.replace(tzinfo=zone, fold=fold)
        if local.utcoffset() == value.utcoffset():
            return local
    return value.astimezone(zone)  # the sender has other rules for the zone
