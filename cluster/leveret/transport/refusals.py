"""The refusals on which a node acts. Each has a code, so its text is only for people."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from .errors import HandshakeRefused, RefusalCode
from .formats import Format
from .legacy import refusal_texts

if TYPE_CHECKING:
    from .identity import Identity

REASON_CHARS_MAX: Final = 200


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
        return refusal_texts.encode(refusal.code, node=refusal.peer.node, sender=sender.node)
    return text, refusal.code.value, sender.node


def parse_refusal(payload: object) -> HandshakeRefused:
    """Return the exception for the payload of a `#refused` frame. An unknown code is ignored."""
    match payload:
        case (text, str(name), int(sender), *_):
            code = next((known for known in RefusalCode if known.value == name), None)
        case text:
            code, sender = refusal_texts.parse(sanitize_peer_text(text))
    return HandshakeRefused(sanitize_peer_text(text), by_peer=True, code=code, sender=sender)


def sanitize_peer_text(payload: object) -> str:
    """Sanitize a peer's text, so that it can't forge log lines or flood the log."""
    text = payload if isinstance(payload, str) else "no reason"
    return "".join(c if c.isprintable() else "?" for c in text[:REASON_CHARS_MAX])
