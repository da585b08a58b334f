"""Typed values whose fields hold something else than their annotations name, as programs have."""

import dataclasses
from collections import Counter, OrderedDict, defaultdict, namedtuple
from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntFlag, StrEnum
from http import HTTPStatus
from pathlib import PurePosixPath
from random import Random
from typing import Any
from uuid import UUID

import msgspec
import pydantic

Speed = StrEnum("Speed", {"FAST": "fast"})
Colour = Enum("Colour", {"RED": "red"})
Access = IntFlag("Access", "READ WRITE")
Pair = namedtuple("Pair", "x y")  # noqa: PYI024 - it has no annotations
Point = dataclasses.make_dataclass("Point", [("x", int)], frozen=True)
Spot = msgspec.defstruct("Spot", [("x", int)])
Place = pydantic.create_model("Place", x=(int, ...), y=(int, 0))
Home = pydantic.create_model("Home", __base__=Place)

_ANNOTATIONS_BY_VALUE = [
    (Speed.FAST, [str]),
    (Colour.RED, [str]),
    (HTTPStatus.OK, [int, float]),
    (Access.READ | Access.WRITE, [int]),
    ("red", [Colour]),
    (1, [float, Decimal]),
    (0.1, [Decimal]),
    (True, [int]),
    (None, []),
    (b"hare", []),
    (Decimal("1.10"), [str, float]),
    (UUID(int=10), [str]),
    (UUID(int=10).hex, [UUID]),
    ("2030-01-02T03:00:00+00:00", [datetime]),
    (datetime(2030, 1, 2, 3, tzinfo=UTC), [str]),
    (date(2030, 1, 2), [str]),
    (time(3), [str]),
    (timedelta(days=400, hours=1), [str]),
    (PurePosixPath("a/b"), [str]),
    (Pair(1, 2), [tuple, list[int]]),
    ([2, 1], [set[int], tuple[int, ...], Pair]),
    ({1, 2}, [list[int], frozenset[int]]),
    (Counter("aab"), [dict[str, int]]),
    ({"x": 1}, [Point, Spot, Place]),
    (Point(1), [dict, Spot, Place]),
    (Spot(1), [dict, Point]),
    (Home(x=1), [dict, Place, Point]),
]


def _field(random, depth):
    """Return an annotation and a value."""
    if not depth:
        value, annotations = random.choice(_ANNOTATIONS_BY_VALUE)
        return random.choice([Any, object, type(value), *annotations * 2]), value
    inner, item = _field(random, depth - 1)
    choices = [
        ([list, list[inner], Sequence[inner]], random.choice([[item], (item,)])),
        ([dict, Mapping[str, inner]], random.choice([dict, OrderedDict])(a=item)),
        ([dict[str, inner]], defaultdict(list, a=item)),
    ]
    if isinstance(item, str | int | Enum | UUID | date):
        choices.append(([dict, dict[inner, int], dict[str, int]], {item: 1}))
    if isinstance(item, str | Enum | Point):
        choices.append(([set, set[inner], list[inner]], {item}))
    instance = _instance(random, inner, item)
    annotations, value = random.choice([*choices, ([type(instance), dict], instance)])
    return random.choice([Any, *annotations]), value


def _instance(random, annotation, value):
    name = f"Box{random.getrandbits(32)}"
    define = random.choice([dataclasses.make_dataclass, msgspec.defstruct, None])
    if define is not None:
        kind = globals()[name] = define(name, [("it", annotation)])
        return kind(value)
    config = {"arbitrary_types_allowed": True}
    model = globals()[name] = pydantic.create_model(name, __config__=config, it=(annotation, ...))
    return model.model_construct(it=value)  # as after an assignment, which pydantic doesn't check


def loose_values(seed, count):
    random = Random(seed)
    return [_instance(random, *_field(random, random.randrange(3))) for _ in range(count)]
