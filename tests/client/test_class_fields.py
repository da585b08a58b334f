"""Messages and the digests of steps read a class's fields in one place."""

import dataclasses

import attrs
import msgspec
import pydantic
import pytest

from leveret.client.class_fields import declared_fields, fields_of
from leveret.tasks.workflows.fields import field_defaults


@dataclasses.dataclass
class Plain:
    name: str
    age: int = 1
    tags: list[str] = dataclasses.field(default_factory=list)


class Struct(msgspec.Struct, rename="upper"):
    name: str
    age: int = 1
    tags: list[str] = msgspec.field(default_factory=list)


class Model(pydantic.BaseModel):
    name: str = pydantic.Field(alias="NAME")
    age: int = 1
    tags: list[str] = pydantic.Field(default_factory=list)


@attrs.define
class Attrs:
    name: str
    age: int = 1
    tags: list[str] = attrs.Factory(list)


@pytest.mark.parametrize(
    ("kind", "key"), [(Plain, "name"), (Struct, "NAME"), (Model, "NAME"), (Attrs, None)]
)
def test_each_library_has_the_same_names_and_defaults(kind, key):
    defaults = field_defaults(kind)
    sent = fields_of(kind)

    assert ["name", "age", "tags"] == list(declared_fields(kind))
    assert (1, []) == (defaults["age"], defaults["tags"])
    assert key == (sent and sent["name"].written_as)
