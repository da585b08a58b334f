"""What a connection tells of itself, and how long it has patience, in both faces."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from .address import Address
from .attempts import Attempts
from .core.connection import ConnectionCore, State
from .errors import ConnectionLost
from .results import Guarantee, statistics_of

CLOSE_WITHIN_S: Final = 3.0
"""How long the broker may take to answer a close, or the cancel of a consumer."""
SILENCE_MAX: Final = 4
"""Half intervals of heartbeats without a word of the broker before it counts as gone."""
OUTPUT_MAX: Final = 4 * 1024 * 1024
"""Octets that wait to be written before a publisher without confirms has to wait."""
CUT_OFF_S: Final = 0.5
"""How long a connection stays at a node that says that it is cut off: the node has waited for a
change of leader before it said so, and publishers are to be silent for less than 3 s in all."""
CUT_OFF_AGAIN_S: Final = 2.0
"""The same where it came from such a node: it may be that no node has a majority, and then nobody
is helped by clients that go round."""
_LATELY_S: Final = 5.0


class ConnectionFace:
    """The part of `Connection` that never waits."""

    def __init__(self, core: ConnectionCore, attempts: Attempts) -> None:
        self._core = core
        self._attempts = attempts
        self._address: Address | None = None
        self._left_s = float("-inf")

    @property
    def is_connected(self) -> bool:
        """Whether the client is connected to a broker right now."""
        return self._core.state is State.READY

    @property
    def recoveries(self) -> int:
        """How often the client has reconnected."""
        return self._core.recoveries

    @property
    def blocked(self) -> str | None:
        """Why the broker blocks publishers, or None. `publish` waits while they are blocked."""
        return self._core.blocked

    @property
    def guarantee(self) -> Guarantee:
        """How often the broker may store a confirmed message; see `leveret.client.Guarantee`."""
        return statistics_of(self._core).guarantee

    @property
    def server_properties(self) -> dict[str, object]:
        """The broker's product, version, capabilities and other properties."""
        return dict(self._core.server_properties)

    @property
    def addresses(self) -> list[str]:
        """The addresses that you passed, and those that the broker announced."""
        return [str(address) for address in self._attempts.addresses]

    @property
    def address(self) -> str | None:
        """The address of the current or the last connection."""
        return None if self._address is None else str(self._address)

    def mark_resent(self, header: str) -> None:
        """Set a header to True in each message that is unconfirmed when the connection is lost.

        The client sends these messages again. The header warns consumers that they may have seen
        the message before.

        Examples:
            >>> from leveret.client import blocking
            >>> with blocking.connect(url) as connection:
            ...     connection.mark_resent("x-resent")
        """
        self._core.wire.resent_header = header

    @property
    def _is_better_left(self) -> bool:
        """Whether the node is cut off, and there are others."""
        core = self._core
        return core.is_cut_off and core.wire.is_robust and len(self._attempts.addresses) > 1

    def _deadline(self, deadline_s: float, now_s: Callable[[], float]) -> float:
        """Until when a transport is stayed with; `deadline_s` was that for its handshake."""
        if self._core.state is not State.READY:
            return deadline_s
        if self._is_better_left:
            now = now_s()
            was_lately = now - self._left_s < _LATELY_S
            return min(deadline_s, now + (CUT_OFF_AGAIN_S if was_lately else CUT_OFF_S))
        if deadline_s != float("inf"):
            self._attempts.learn(self._core.server_properties.get("cluster_addresses"))
        return float("inf")

    def _leave(self, now_s: float) -> ConnectionLost:
        """Note that a node is left because it is cut off; what to tell of that."""
        self._left_s = now_s
        return ConnectionLost(
            "the client disconnected from its node, because that node is cut off from the "
            f"cluster: {self._core.blocked}"
        )
