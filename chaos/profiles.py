"""Named presets for a run's duration, load, faults and limits."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from chaos.judge import LivenessLimits
from chaos.nemesis.kinds import FAULT_KINDS
from chaos.plan import PAUSE_RANGE_S


@dataclass(frozen=True)
class Profile:
    """The defaults for a run's options.

    rate: messages per second for each of the two main publishers.
    pause_range_s: the range of the fault-free time between steps.
    is_soak: add tasks, MQTT sensors and open management pages.
    is_written: set `storage.durability=written`. Queues then confirm before syncing, so only one
        fault is injected at a time.
    """

    seconds: float
    rate: float
    kinds: tuple[str, ...]
    limits: LivenessLimits
    pause_range_s: tuple[float, float] = PAUSE_RANGE_S
    is_soak: bool = False
    is_written: bool = False


STRICT_LIMITS: Final = LivenessLimits(silence_s=3.0, recovery_s=10.0, grace_s=20.0)
"""The limits for an otherwise idle machine."""
LENIENT_LIMITS: Final = LivenessLimits()
"""Generous time limits for a busy machine. Safety is still checked strictly."""
DISK_FAULTS: Final = tuple(kind for kind in FAULT_KINDS if "fuse" in FAULT_KINDS[kind].requires)
"""The faults that need a FUSE file system under every node, which slows down all syncs."""
NON_DISK_FAULTS: Final = tuple(kind for kind in FAULT_KINDS if kind not in DISK_FAULTS)
PROFILES: Final = {
    "default": Profile(60.0, 60.0, NON_DISK_FAULTS, LENIENT_LIMITS),
    # The test suite uses this profile. It needs neither root, nor extra tools, nor an idle machine.
    "short": Profile(30.0, 40.0, ("kill", "stop", "restart", "wipe"), LENIENT_LIMITS),
    "power": Profile(60.0, 60.0, (*DISK_FAULTS, "kill", "stop"), LENIENT_LIMITS),
    "written": Profile(
        60.0, 60.0, ("kill", "stop", "restart", "cut-off", "power"), LENIENT_LIMITS, is_written=True
    ),
    # This profile has only planned maintenance, so no message may be delivered twice.
    "planned": Profile(60.0, 60.0, ("rolling-restart", "restart", "transfer"), LENIENT_LIMITS),
    "gray": Profile(60.0, 60.0, ("hanging-disk", "broken-link"), STRICT_LIMITS),
    "nightly": Profile(900.0, 190.0, NON_DISK_FAULTS, STRICT_LIMITS),
    "hour": Profile(3600.0, 190.0, NON_DISK_FAULTS, STRICT_LIMITS),
    # This profile imitates a week in production: faults are rare, and resource usage must not grow.
    "soak": Profile(
        2700.0,
        60.0,
        ("kill", "restart", "stop", "starve", "transfer", "storm"),
        replace(LENIENT_LIMITS, may_grow=False),
        pause_range_s=(40.0, 60.0),
        is_soak=True,
    ),
}
