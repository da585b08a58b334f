"""Compares what a task's function receives, and what its caller gets back."""

import dataclasses
import enum
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import pydantic

from tests.tasks.oracle.comparison import Comparison
from tests.tasks.oracle.offline import NOW, offline, some


@dataclasses.dataclass
class Origin:
    shop: str


class Order(pydantic.BaseModel):
    shop: str


class Status(enum.StrEnum):
    PAID = "paid"


class Point(NamedTuple):
    x: int


CLASSES = [Origin, Order, Status, Point, timedelta, date, UUID, Decimal, int, str, Any]
VALUES = [
    *({"shop": "north"}, {"shop": "north", "more": 1}, {"shop": 1}, {}, {1: 2}, {None: 1}, [], ()),
    *("paid", "", "2030-01-01", "é\0", 0, 1, 2**70, 1.0, float("inf"), True, None, b"a", b"\xff"),
    *(NOW, NOW.replace(tzinfo=None), NOW.date(), time(1), UUID(int=1), Decimal("1.10"), Point(1)),
    Status.PAID,
]


def _generate(rng):
    kind = rng.choice(CLASSES)
    value = rng.choice(VALUES)
    if rng.random() < 0.3:
        kind, value = rng.choice([(Origin, VALUES[0]), (Order, VALUES[0]), (Status, "paid")])
    annotation, value = rng.choice(
        [
            (kind, value),
            (kind | None, value),
            (Annotated[kind, "note"], value),
            (list[kind], [value]),
            (tuple[kind, ...], (value,)),
            (dict[str, kind], {"key": value}),
            (dict[kind, Any], {"paid": value}),
        ]
    )
    return {
        "annotation": annotation,
        "value": value,
        "by name": rng.random() < 0.5,
        "task": some(rng, 0.2, pydantic=[True], pydantic_strict=[True]),
        "settings": some(
            rng, 0.25, task_serializer=["pickle", "msgpack"], task_always_eager=[True]
        ),
    }


def _observe(library, case):
    seen = {}
    annotation = case["annotation"]

    def take(value: annotation) -> annotation:
        seen["argument"] = repr(value)
        return value

    with offline(library, case["settings"]) as side:
        task = side.app.task(name="take", shared=False, ignore_result=True, **case["task"])(take)
        try:
            result = (
                task.delay(value=case["value"]) if case["by name"] else task.delay(case["value"])
            )
            for sent in side.sent:
                side.run(sent)
        except Exception:  # noqa: BLE001 - a serializer may raise anything
            return {"error": "not delivered"}
        if not side.sent and result.successful():
            seen["result"] = repr(result.result)
    return seen


INTENDED = {
    "Calls that Celery refuses": lambda one: one.aspect == "error" and one.leveret is None,
    "A `StrEnum` or `IntEnum` as an argument or result": lambda one: (
        "PAID" in repr(one.case["value"])
    ),
}
COMPARISON = Comparison(_generate, _observe, INTENDED)
