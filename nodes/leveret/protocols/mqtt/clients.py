"""Who is connected to this node by MQTT: of two connections of one client the newer one stays."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from leveret.actors import tell
from leveret.transport import NodeId, Peers

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.actors import Ref

    from .wills import Wills

CHANNEL: Final = "mqtt"
"""The links' channel on which nodes tell each other of clients that came."""


class TakenOver:
    """To a connection: its client has come again."""


class _Here(NamedTuple):
    ref: Ref[object]
    give_up: Callable[[], None]


class Clients:
    """See the module."""

    def __init__(self, links: Peers, wills: Wills) -> None:
        self._links = links
        self._wills = wills
        self._here: dict[tuple[str, str], _Here] = {}
        links.on_message(CHANNEL, self._peer_says)

    def enter(
        self, vhost: str, client_id: str, ref: Ref[object], give_up: Callable[[], None]
    ) -> None:
        """Note where a client is now, and have its other connections end.

        give_up: has the connection wait no longer for a client that does not read.
        """
        self._take_over(vhost, client_id)
        self._here[vhost, client_id] = _Here(ref, give_up)
        self.tell_others(vhost, client_id)

    def tell_others(self, vhost: str, client_id: str) -> None:
        """Have the other nodes end their connections of a client."""
        for node in self._links.up:
            self._links.send(NodeId(node), CHANNEL, ("came", vhost, client_id))

    def leave(self, vhost: str, client_id: str, ref: Ref[object]) -> bool:
        """Forget a connection; say whether it was its client's last."""
        known = self._here.get((vhost, client_id))
        if known is None or known.ref is not ref:
            return False
        del self._here[vhost, client_id]
        return True

    def _take_over(self, vhost: str, client_id: str) -> None:
        known = self._here.pop((vhost, client_id), None)
        if known is not None:
            self._wills.taken_over((vhost, client_id))
            known.give_up()  # its actor hears nothing while it waits for the client
            tell(known.ref, TakenOver())
        else:
            self._wills.came((vhost, client_id))

    def _peer_says(self, _: NodeId, payload: object) -> None:
        match payload:
            case ("came", str(vhost), str(client_id)):
                self._take_over(vhost, client_id)
            case _:
                pass
