"""Puts a request into basic.request, and takes its reply out of basic.request-ok. No I/O."""

from __future__ import annotations

from typing import TypeVar

from leveret.amqp import spec
from leveret.extensions import requests

R = TypeVar("R", bound=requests.Reply)


def request_method(request: requests.Request) -> spec.BasicRequest:
    """Return the method that carries a request."""
    return spec.BasicRequest(payload=requests.encode(request))


def read_reply(method: object, kind: type[R]) -> R:
    """Return the reply that a method carries."""
    assert isinstance(method, spec.BasicRequestOk)
    reply = requests.decode_reply(method.payload)
    assert isinstance(reply, kind)
    return reply
