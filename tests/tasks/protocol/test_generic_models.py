"""A generic model arrives with its arguments, although the receiver has never combined them."""

from dataclasses import dataclass

import pydantic
import pytest

from leveret.client.class_tags import sent_class
from leveret.client.restoring import Restorer
from leveret.client.round_trips import checked_tag
from leveret.client.tagging import Tagger
from leveret.client.type_tags import Tag
from leveret.client.typed_values import to_plain


@dataclass
class Line:
    count: int


class Page[T](pydantic.BaseModel):
    items: list[T]


class Plugin(pydantic.BaseModel):
    code: pydantic.ImportString


def test_the_receiver_builds_the_variant_that_was_sent():
    page = Page[Line](items=[Line(1)])
    data = to_plain(page)
    tag = Tagger(checked_tag).describe(page)
    # No class has this name, as in a process that has never evaluated `Page[Line]`.
    tag = tag._replace(bases=(f"class:{__name__}:Page[Unseen]", *tag.bases[1:]))

    arrived = Restorer().restore(data, tag, [object])

    assert (Page[Line], page) == (type(arrived), arrived)


@pytest.mark.parametrize("path", [f"{__name__}:Plugin", "subprocess:Popen", "nowhere:Line"])
def test_an_argument_must_be_imported_and_only_hold_data(path):
    assert Page is sent_class(Tag(f"{__name__}:Page[Other]", bases=(f"argument:{path}",)))
