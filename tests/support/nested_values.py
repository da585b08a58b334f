"""Seeded values of every kind that can be sent, nested in each other, without annotations."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum
from random import Random
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic

BERLIN = ZoneInfo("Europe/Berlin")
Colour = Enum("Colour", {"RED": "red", "PAIR": (1, 2)})
Coat = StrEnum("Coat", "BROWN WHITE")
Size = IntEnum("Size", "SMALL LARGE")
Access = Flag("Access", "READ WRITE")
Mode = IntFlag("Mode", "FAST SAFE")


@dataclass(frozen=True)
class Hare:
    name: str

    @dataclass(frozen=True)
    class Ear:
        side: Coat


@dataclass(frozen=True)
class Ear:
    side: Coat


@dataclass(frozen=True)
class Leveret(Hare):
    born: datetime


@dataclass
class Box[T]:
    content: T


class Crate(msgspec.Struct):
    content: Any


class Basket(pydantic.BaseModel):
    content: Any


class Page[T](pydantic.BaseModel):
    items: list[T]


class Lesson(pydantic.BaseModel):
    at: datetime
    pupils: set[str]


REPEATED = datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1)
KEYS = ["", "häschen", 7, UUID(int=1), date(2030, 1, 2), Colour.RED, Coat.WHITE, Size.LARGE]
HASHABLE = [
    *KEYS,
    *(None, True, 0.5, b"hay", Decimal("1.50"), timedelta(days=-1, microseconds=5)),
    *(REPEATED, REPEATED.replace(tzinfo=None), datetime(2030, 1, 2, tzinfo=UTC)),
    *(time(9, 30), time(9, tzinfo=BERLIN)),
    *(Colour.PAIR, Access.READ | Access.WRITE, Access(0), Mode.FAST | Mode.SAFE),
    *(Hare("hazel"), Leveret("fiver", REPEATED), Hare.Ear(Coat.BROWN), Ear(Coat.BROWN)),
]
LEAVES = [*HASHABLE, Lesson(at=REPEATED, pupils={"a", "b"}), Page[Hare](items=[Hare("holly")])]


def _value(random, depth):
    if not depth:
        return random.choice(LEAVES)
    items = [_value(random, random.randrange(depth)) for _ in range(random.randrange(1, 4))]
    members = random.sample(HASHABLE, random.randrange(4))
    return random.choice(
        [
            *(items, tuple(items), set(members), frozenset(members)),
            dict(zip(random.sample(KEYS, 3), items, strict=False)),
            *(Box(items[0]), Crate(items[0]), Basket(content=items[0])),
        ]
    )


def nested_values(seed, count):
    random = Random(seed)
    return [*LEAVES, *(_value(random, random.randrange(1, 4)) for _ in range(count))]


def exact_form(value):
    """Return a text that differs unless all parts are equal, and of the same class."""
    if isinstance(value, set | frozenset):
        return f"{isinstance(value, set)} {sorted(map(exact_form, value))}"
    if isinstance(value, dict):
        parts = [exact_form(pair) for pair in value.items()]
    elif isinstance(value, list | tuple):
        parts = list(map(exact_form, value))
    elif isinstance(value, Crate | Box | Basket):
        parts = exact_form(value.content)
    elif isinstance(value, Lesson):
        parts = exact_form((value.at, value.pupils))
    elif isinstance(value, datetime) and not isinstance(value.tzinfo, ZoneInfo):
        parts = value.isoformat(), value.fold  # libraries have classes of their own for UTC
    else:
        parts = repr(value)
    return f"{type(value).__qualname__} {parts}"
