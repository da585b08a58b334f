"""A consumer gets only the `user-id` that the broker has checked."""

import pytest

from leveret.amqp.delivery import Record, encode_record
from leveret.amqp.properties import Properties
from leveret.protocols.amqp10.errors import Failure
from leveret.protocols.amqp10.messages import SECTIONS, converted, fields_of, octets_of, section
from leveret.protocols.amqp10.values import Symbol
from leveret.protocols.stomp.headers import lines_of
from leveret.protocols.stream.messages import UNVERIFIED_USER, record_of
from tests.protocols.amqp10.talk import message
from tests.protocols.amqp10.test_messages import PROPERTIES, ROUTE, back

BOSS, CLERK = (section(PROPERTIES, [None, name, "to"]) for name in (b"boss", b"clerk"))


def delivered(header):
    return octets_of(encode_record(ROUTE, header, b""), redelivered=False)


@pytest.mark.parametrize("user_id", ["boss", Symbol("boss"), [b"boss"], 7])
def test_it_must_be_binary(user_id):
    with pytest.raises(Failure, match="user-id"):
        converted(message(b"", properties=[None, user_id]))


@pytest.mark.parametrize("user_id", [None, "clerk"])
@pytest.mark.parametrize("kept", [BOSS, BOSS + CLERK, section(PROPERTIES, [None, "boss"])])
def test_a_header_cannot_name_another_user(user_id, kept):
    payload = delivered(Properties(user_id=user_id, headers={SECTIONS: kept}).encode(0))

    assert b"boss" not in payload
    assert (b"clerk" in payload) == (user_id is not None)


def test_a_first_section_cannot_hide_behind_a_second():
    found = converted(BOSS + CLERK + section(0x75, b""))

    assert b"clerk" == found.user_id
    assert b"boss" not in delivered(found.header)


def test_the_sections_of_an_honest_sender_arrive():
    assert [None, b"clerk", "to"] == back(CLERK + section(0x75, b""))[PROPERTIES]


@pytest.mark.parametrize("user_id", [None, "clerk"])
def test_a_header_does_not_pass_for_the_user_in_stomp(user_id):
    lines = lines_of(Properties(user_id=user_id, headers={"user-id": "boss"}).encode(0), "1.2")

    assert (b"" if user_id is None else b"user-id:clerk\n") == lines


BODY = section(0x75, b"body")


@pytest.mark.parametrize("sent", [BOSS + BODY, BODY + BOSS, CLERK + BOSS + BODY, BOSS])
@pytest.mark.parametrize("sender", [b"clerk", False])
def test_another_user_that_a_stream_client_names_is_marked_as_unverified(sent, sender):
    record = record_of("s", sent, "eu", sender)
    properties = Properties.decode(Record(record).header)

    assert (None, "boss") == (properties.user_id, properties.headers[UNVERIFIED_USER])
    assert "eu" == properties.headers["x-stream-filter-value"]
    assert ("p", "user_id") not in fields_of(record)


def test_the_other_properties_of_a_stream_client_stay():
    assert "to" == fields_of(record_of("s", BOSS + BODY, None, b"guest"))["p", "to"]


@pytest.mark.parametrize("sender", [b"boss", True])
def test_a_stream_client_may_name_itself_and_an_impersonator_anybody(sender):
    assert b"boss" == fields_of(record_of("s", BOSS + BODY, None, sender))["p", "user_id"]


def test_a_first_section_of_a_stream_client_cannot_hide_behind_a_second():
    record = record_of("s", BOSS + CLERK + BODY, None, b"clerk")

    assert b"boss" not in octets_of(record, redelivered=False)
