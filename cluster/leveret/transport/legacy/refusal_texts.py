"""Translates the codes of refusals for releases before format 10, which compare bare texts."""

from __future__ import annotations

import re
from typing import Final

from leveret.transport.errors import RefusalCode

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


def encode(code: RefusalCode, *, node: int, sender: int) -> str:
    """Return the text with which `sender` refuses `node`."""
    return _RELEASED_TEXTS[code].format(node=node, sender=sender)


def parse(text: str) -> tuple[RefusalCode | None, int]:
    """Return the code that a text stands for, and its sender if the text names it."""
    if text.endswith(_PROBE_ENDED_BEFORE_FORMAT_8):
        return RefusalCode.PROBE_ENDED, 0
    numbers = [int(digits) for digits in re.findall("[0-9]+", text)]
    node = numbers[0] if numbers else 0
    sender = numbers[1] if len(numbers) > 1 else 0
    for code, template in _RELEASED_TEXTS.items():
        if text == template.format(node=node, sender=sender):
            return code, sender
    return None, 0
