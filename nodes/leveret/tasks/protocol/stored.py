"""Reads stored pickles that name Leveret's classes by modules which no longer exist."""

from __future__ import annotations

import pickle
from typing import Final

_MOVED_MODULES: Final = {
    "leveret.client.handling": "leveret.client.base_consumer",
    "leveret.client.outgoing": "leveret.client.base_publisher",
    "leveret.tasks.crontabs": "leveret.tasks.config.crontab_fields",
    "leveret.tasks.message": "leveret.tasks.protocol.message",
}


class Unpickler(pickle.Unpickler):
    """Finds a class in its current module."""

    def find_class(self, module: str, name: str) -> object:
        return super().find_class(_MOVED_MODULES.get(module, module), name)
