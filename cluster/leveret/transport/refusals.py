"""The refusals on which a node acts. Each has a code, so its text is only for people.

Releases before format 10 send and compare bare texts. This module translates in both directions.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from .errors import HandshakeRefused, RefusalCode
from .formats import Format

if TYPE_CHECKING:
    from .identity import Identity

REASON_CHARS_MAX: Final = 200

_RELEASED_TEXTS: Final = {
    RefusalCode.PROBE_ENDED: "the two nodes can reach each other, and will use another connection",
    RefusalCode.REMOVED: "node {node} was removed from the cluster",
    RefusalCode.OUTDATED: (
        "the data folder of node {node} is out of date; perhaps it was copied from a back-up. "
        "Replace it with that node's latest data folder, or with an empty one"
    ),
    RefusalCode.OVERRULED: (
        "node {node} has a different history than node {sender}, which serves in a majority. Keep "
        "the data folder of node {node}, because it may have messages that the others lack"
    ),
}
"""Never change these."""
_PROBE_ENDED_BEFORE_FORMAT_8: Final = "opened from the wrong side"


class CodedRefusal(HandshakeRefused):
    """This node refuses `peer` for a reason on which that node acts."""

    def __init__(self, code: RefusalCode, peer: Identity, reason: str) -> None:
        super().__init__(reason, code=code)
        self.peer = peer


def probe_ended(peer: Identity) -> CodedRefusal:
    """Return the refusal that ends a successful probe (see `dialler`)."""
    return CodedRefusal(RefusalCode.PROBE_ENDED, peer, "the two nodes can reach each other")


def encode_refusal(refusal: HandshakeRefused, sender: Identity) -> object:
    """Return the payload of a `#refused` frame, in a form that its receiver understands."""
    text = str(refusal)[:REASON_CHARS_MAX]
    if not (isinstance(refusal, CodedRefusal) and refusal.code):
        return text
    if min(refusal.peer.newest_format, sender.newest_format) < Format.REFUSAL_CODES:
        return _RELEASED_TEXTS[refusal.code].format(node=refusal.peer.node, sender=sender.node)
    return text, refusal.code.value, sender.node


def parse_refusal(payload: object) -> HandshakeRefused:
    """Return the exception for the payload of a `#refused` frame. An unknown code is ignored."""
    match payload:
        case (text, str(name), int(sender), *_):
            code = next((known for known in RefusalCode if known.value == name), None)
        case text:
            code, sender = _recognize_released_text(sanitize_peer_text(text))
    return HandshakeRefused(sanitize_peer_text(text), by_peer=True, code=code, sender=sender)


def _recognize_released_text(text: str) -> tuple[RefusalCode | None, int]:
    if text.endswith(_PROBE_ENDED_BEFORE_FORMAT_8):
        return RefusalCode.PROBE_ENDED, 0
    node, sender, *_ = *map(int, re.findall("[0-9]+", text)), 0, 0
    for code, template in _RELEASED_TEXTS.items():
        if text == template.format(node=node, sender=sender):
            return code, sender
    return None, 0


def sanitize_peer_text(payload: object) -> str:
    """Sanitize a peer's text, so that it can't forge log lines or flood the log."""
    text = payload if isinstance(payload, str) else "no reason"
    return "".join(c if c.isprintable() else "?" for c in text[:REASON_CHARS_MAX])
