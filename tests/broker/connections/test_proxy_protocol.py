"""The PROXY header is read exactly, and a proxy on another machine can't make a client local."""

import struct

import pytest
import trio

from leveret.broker.connections.proxy_protocol import V2_SIGNATURE, read_proxy_header

PROXY = ("192.0.2.9", 9)
LOCAL = ("192.0.2.2", 5672)
CLAIMED = ("192.0.2.7", 1234), ("192.0.2.1", 5672)
V2_ADDRESSES = bytes([192, 0, 2, 7, 192, 0, 2, 1]) + struct.pack("!HH", 1234, 5672)


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 1234 5672\r\n", CLAIMED),
        (b"PROXY TCP6 2001:db8::7 ::1 1 2\r\n", (("2001:db8::7", 1), ("::1", 2))),
        (V2_SIGNATURE + b"\x21\x11\x00\x0f" + V2_ADDRESSES + b"\x04\x00\x00", CLAIMED),
        (V2_SIGNATURE + b"\x20\x00\x00\x00", (PROXY, LOCAL)),
        (b"PROXY UNKNOWN\r\n", (PROXY, LOCAL)),
        (b"PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n", (PROXY, LOCAL)),
        (b"PROXY TCP6 ::ffff:127.0.0.1 ::1 1 2\r\n", (PROXY, LOCAL)),
        (b"AMQP\x00\x00\x09\x01", None),
        (b"PROXY TCP4 here there 1 2\r\n", None),
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 70000 2\r\n", None),
        (b"PROXY " + b"x" * 200, None),
        (V2_SIGNATURE + b"\x21\x11\x00\x02ab", None),
        (V2_SIGNATURE + b"\x21\x11\xff\xff", None),
    ],
)
async def test_a_header(header, expected):
    ours, theirs = trio.socket.socketpair()
    with ours, theirs:
        await theirs.send(header + b"rest")
        theirs.shutdown(trio.socket.SHUT_WR)

        assert expected == await read_proxy_header(ours, PROXY, LOCAL, trio.fail_after)
        assert expected is None or b"rest" == await ours.recv(100)


async def test_a_silent_proxy_is_dropped(autojump_clock):
    ours, theirs = trio.socket.socketpair()
    with ours, theirs:
        assert await read_proxy_header(ours, PROXY, LOCAL, trio.fail_after) is None
