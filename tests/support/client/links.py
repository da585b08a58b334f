"""A client's link to its brokers, which a test can break."""

import trio

from leveret.client import sockets


class Link:
    """Pass `dial` to `connect`."""

    def __init__(self):
        self.breaks_at = None
        """Bytes that break the link, once, instead of being sent."""
        self.breaks_after = None
        """Bytes that arrive, but break the link, once, before their reply."""
        self._reachable = None
        self._streams = []
        self._mended_at_s = float("-inf")

    async def dial(self, *address):
        if trio.current_time() < self._mended_at_s and str(address[0]) != self._reachable:
            raise ConnectionRefusedError
        self._streams.append(_Stream(self, await sockets.dial(*address)))
        return self._streams[-1]

    def lose(self, *, output=False, replies=False):
        """Lose data of the current connections. Without output, the broker sees no close."""
        for stream in self._streams:
            stream.loses_output |= output
            stream.loses_replies |= replies

    def cut(self, for_s=0.0, *, except_to=None):
        """End the current connections, and refuse new ones for some time."""
        self._mended_at_s = trio.current_time() + for_s
        self._reachable = except_to
        while self._streams:
            self._streams.pop().close()


class _Stream:
    def __init__(self, link, stream):
        self.loses_output = self.loses_replies = self._is_closed = False
        self._link = link
        self._stream = stream
        self._receiving = trio.CancelScope()

    async def send_all(self, data):
        if self._link.breaks_at and self._link.breaks_at in data:
            self._link.breaks_at = None
            self._link.cut()
        if self._link.breaks_after and self._link.breaks_after in data:
            self._link.breaks_after = None
            self.loses_replies = True
            await self._stream.send_all(data)
            await trio.sleep(0.5)
            self._link.cut()
        elif not self.loses_output:
            await self._stream.send_all(data)

    async def receive(self, size_max):
        with trio.CancelScope() as self._receiving:
            while not self._is_closed:
                data = await self._stream.receive(size_max)
                if not (data and self.loses_replies):
                    return data
        return b""

    def close(self):
        self._is_closed = True
        self._receiving.cancel()
        if not self.loses_output:
            self._stream.close()
