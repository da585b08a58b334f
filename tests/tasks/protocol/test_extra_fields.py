"""What a model keeps beside its fields arrives like those."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum

import msgspec
import pydantic
import pytest

from leveret.tasks import App
from leveret.tasks.protocol.error_state import error_from_state, error_state


class State(Enum):
    DECLINED = "declined"


@dataclass
class Line:
    price: Decimal


class Event(pydantic.BaseModel, extra="allow"):
    number: int = 0


class Bag(pydantic.BaseModel, extra="allow"):
    pass


class Days(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, date]


EXTRA = {
    "state": State.DECLINED,
    "lines": [Line(Decimal("1.50"))],
    "due on": date(2030, 1, 2),
    "sizes": {7: (1, 2)},
    "raw": b"text",
    "note": "2030-01-02",
}


@pytest.mark.parametrize(
    "sent",
    [Event(number=1, **EXTRA), Bag(**EXTRA), Bag(inner=Event(**EXTRA)), Bag(), Days(a=date.min)],
)
def test_extra_fields_keep_their_types(sent, caplog):
    app = App(set_as_current=False, task_always_eager=True)
    received = []

    @app.task(shared=False)
    def take(first, second: type(sent)):
        received.extend([first, second])

    take.delay(sent, sent).get()
    assert [sent, sent] == received
    assert "doesn't arrive exactly" not in caplog.text


class Refusal(msgspec.Struct, frozen=True, kw_only=True):
    state: State


@pytest.mark.parametrize("detail", [Event(number=1, **EXTRA), Refusal(state=State.DECLINED)])
def test_an_exception_keeps_a_whole_model_or_struct(detail):
    error = ValueError("refused")
    error.detail = detail
    assert detail == error_from_state(error_state(error)).detail
