"""The keys of a call's message, whoever has sent it."""

import json
import pickle

import pytest

from leveret.amqp import Properties
from leveret.task_protocol.call_keys import HIDES_FOLLOWERS, body_keys, follower_key, run_key
from leveret.task_protocol.calls import read_call
from leveret.tasks.protocol import serialization

JSON = "application/json"
PICKLE = "application/x-python-serialize"
PLAIN = dict.fromkeys(("callbacks", "errbacks", "chain", "chord"))


def step(id_, **options):
    options["task_id"] = id_
    return {"task": "add", "args": [], "kwargs": {}, "options": options, "subtask_type": None}


def keys(body, content_type=JSON, task="add", **headers):
    headers |= {"task": task, "id": "first"}
    return body_keys(
        read_call(Properties(content_type=content_type, headers=headers).encode(len(body))), body
    )


@pytest.mark.parametrize("compression", [None, "gzip", "bzip2", "lzma", "zstd"])
@pytest.mark.parametrize("serializer", ["json", "msgpack"])
def test_followers_are_found_however_deep_they_are(serializer, compression):
    members = [step("member", group_id="inner", link_error=[step("alarm")])]
    group = step("inner") | {"subtask_type": "group", "kwargs": {"tasks": members}}
    embed = {
        "callbacks": [step("callback") | {"args": [step("argument")]}],
        "errbacks": [step("errback")],
        "chain": [step("last", reply_to="workflow.order/7"), group],
        "chord": step("body", chord=step("outer body"), group_id="outer"),
    }
    content_type, _, body = serialization.encode([[step("argument")], {}, embed], serializer)
    method, body = serialization.compress(body, compression) if compression else (None, body)

    ids = ["callback", "errback", "last", "inner", "member", "alarm", "body", "outer body", "outer"]
    expected = {*map(follower_key, ids), run_key("workflow.order/7")}
    assert expected == keys(body, content_type, compression=method)


def test_celerys_polling_task_leads_to_its_chords_body():
    body = json.dumps([["group", step("body")], {}, PLAIN]).encode()

    assert {follower_key("body")} == keys(body, task="celery.chord_unlock")


def test_a_callback_is_found_in_protocol_1():
    body = json.dumps({"task": "add", "id": "7", "callbacks": [step("callback")]}).encode()
    call = read_call(
        Properties(content_type=JSON, correlation_id="7").encode(len(body)), lambda: body
    )

    assert {follower_key("callback")} == body_keys(call, body)


@pytest.mark.parametrize(
    ("body", "options", "is_hidden"),
    [
        (pickle.dumps([[], {}, PLAIN]), {"content_type": PICKLE}, False),
        (pickle.dumps([[], {}, {"chain": [step("last")]}]), {"content_type": PICKLE}, True),
        (b"secret", {"content_type": "application/x-encrypted"}, True),
        (b"secret", {"compression": "application/x-brotli"}, True),
        (b"damaged", {"compression": "application/x-gzip"}, True),
        (b"damaged", {}, False),
        (json.dumps([[], {}, {"chord": step("", **{"x-body-of": "all"})}]).encode(), {}, True),
    ],
    ids=["plain pickle", "pickle", "encrypted", "brotli", "bad zlib", "bad JSON", "shared body"],
)
def test_a_body_that_cannot_be_read_may_have_any_follower(body, options, is_hidden):
    assert ({HIDES_FOLLOWERS} if is_hidden else set()) == keys(body, **options)
