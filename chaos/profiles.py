"""Runs that have a name: how long, how fast, which faults, and how strictly they are judged."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from chaos.judge import Limits
from chaos.nemesis.kinds import KINDS
from chaos.plan import CALM_S


@dataclass(frozen=True)
class Profile:
    """What a run is, where its options do not say otherwise.

    rate: messages a second, of each of the two publishers that take any node.
    calm_s: least and longest time without a fault between two of them.
    is_soak: whether tasks, sensors and open pages are part of it, and nothing may grow.
    is_written: whether queues don't wait for the disk. Then only one fault happens at a time.
    """

    seconds: float
    rate: float
    kinds: tuple[str, ...]
    limits: Limits
    calm_s: tuple[float, float] = CALM_S
    is_soak: bool = False
    is_written: bool = False


PROMISED: Final = Limits(silence_s=3.0, recovery_s=10.0, grace_s=20.0)
"""For a machine that does nothing else."""
GENEROUS: Final = Limits()
"""For a machine with other work: only safety is judged strictly."""
DISKS: Final = tuple(kind for kind in KINDS if "fuse" in KINDS[kind].needs)
"""They put a file system of Python under every node, which makes all syncs slow."""
OTHERS: Final = tuple(kind for kind in KINDS if kind not in DISKS)
PROFILES: Final = {
    "default": Profile(60.0, 60.0, OTHERS, GENEROUS),
    # Part of the tests: no root, no tools, and whatever else the machine does.
    "short": Profile(30.0, 40.0, ("kill", "stop", "restart", "wipe"), GENEROUS),
    "power": Profile(60.0, 60.0, (*DISKS, "kill", "stop"), GENEROUS),
    "written": Profile(
        60.0, 60.0, ("kill", "stop", "restart", "cut-off", "power"), GENEROUS, is_written=True
    ),
    # Nothing fails, so nothing may be delivered twice.
    "planned": Profile(60.0, 60.0, ("rolling-restart", "restart", "transfer"), GENEROUS),
    "gray": Profile(60.0, 60.0, ("hanging-disk", "broken-link"), PROMISED),
    "nightly": Profile(900.0, 190.0, OTHERS, PROMISED),
    "hour": Profile(3600.0, 190.0, OTHERS, PROMISED),
    # What a team's cluster does in a week: mostly nothing goes wrong, and nothing may grow.
    "soak": Profile(
        2700.0,
        60.0,
        ("kill", "restart", "stop", "starve", "transfer", "storm"),
        replace(GENEROUS, may_grow=False),
        calm_s=(40.0, 60.0),
        is_soak=True,
    ),
}
