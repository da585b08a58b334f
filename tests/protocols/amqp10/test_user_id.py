"""A consumer gets only the `user-id` that the broker has checked."""

import pytest

from leveret.amqp.delivery import Record, encode_record
from leveret.amqp.properties import Properties
from leveret.protocols.amqp10.errors import Amqp10Error
from leveret.protocols.amqp10.messages import (
    SECTIONS_HEADER,
    convert_from_amqp10,
    convert_to_amqp10,
    encode_section,
    get_filterable_fields,
)
from leveret.protocols.amqp10.values import Symbol
from leveret.protocols.stomp.headers import encode_header_lines
from leveret.protocols.stream.messages import UNVERIFIED_USER_HEADER, to_stored_record
from tests.protocols.amqp10.talk import message
from tests.support.amqp10.messages import PROPERTIES, ROUTE, back

BOSS, CLERK = (encode_section(PROPERTIES, [None, name, "to"]) for name in (b"boss", b"clerk"))


def delivered(header):
    return convert_to_amqp10(encode_record(ROUTE, header, b""), redelivered=False)


@pytest.mark.parametrize("user_id", ["boss", Symbol("boss"), [b"boss"], 7])
def test_it_must_be_binary(user_id):
    with pytest.raises(Amqp10Error, match="user-id"):
        convert_from_amqp10(message(b"", properties=[None, user_id]))


@pytest.mark.parametrize("user_id", [None, "clerk"])
@pytest.mark.parametrize("kept", [BOSS, BOSS + CLERK, encode_section(PROPERTIES, [None, "boss"])])
def test_a_header_cannot_name_another_user(user_id, kept):
    payload = delivered(Properties(user_id=user_id, headers={SECTIONS_HEADER: kept}).encode(0))

    assert b"boss" not in payload
    assert (b"clerk" in payload) == (user_id is not None)


def test_a_first_section_cannot_hide_behind_a_second():
    found = convert_from_amqp10(BOSS + CLERK + encode_section(0x75, b""))

    assert b"clerk" == found.user_id
    assert b"boss" not in delivered(found.header)


def test_the_sections_of_an_honest_sender_arrive():
    assert [None, b"clerk", "to"] == back(CLERK + encode_section(0x75, b""))[PROPERTIES]


@pytest.mark.parametrize("user_id", [None, "clerk"])
def test_a_header_does_not_pass_for_the_user_in_stomp(user_id):
    lines = encode_header_lines(
        Properties(user_id=user_id, headers={"user-id": "boss"}).encode(0), "1.2"
    )

    assert (b"" if user_id is None else b"user-id:clerk\n") == lines


BODY = encode_section(0x75, b"body")


@pytest.mark.parametrize("sent", [BOSS + BODY, BODY + BOSS, CLERK + BOSS + BODY, BOSS])
@pytest.mark.parametrize("sender", [b"clerk", False])
def test_another_user_that_a_stream_client_names_is_marked_as_unverified(sent, sender):
    record = to_stored_record("s", sent, "eu", sender)
    properties = Properties.decode(Record(record).header)

    assert (None, "boss") == (properties.user_id, properties.headers[UNVERIFIED_USER_HEADER])
    assert "eu" == properties.headers["x-stream-filter-value"]
    assert ("p", "user_id") not in get_filterable_fields(record)


def test_the_other_properties_of_a_stream_client_stay():
    assert (
        "to" == get_filterable_fields(to_stored_record("s", BOSS + BODY, None, b"guest"))["p", "to"]
    )


@pytest.mark.parametrize("sender", [b"boss", True])
def test_a_stream_client_may_name_itself_and_an_impersonator_anybody(sender):
    assert (
        b"boss"
        == get_filterable_fields(to_stored_record("s", BOSS + BODY, None, sender))["p", "user_id"]
    )


def test_a_first_section_of_a_stream_client_cannot_hide_behind_a_second():
    record = to_stored_record("s", BOSS + CLERK + BODY, None, b"clerk")

    assert b"boss" not in convert_to_amqp10(record, redelivered=False)
