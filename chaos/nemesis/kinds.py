"""The table of all kinds of faults, and what each needs of the machine."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from chaos.nemesis import (
    damage,
    disks,
    membership,
    network,
    planned_work,
    processes,
    resources,
    sequences,
)
from chaos.nemesis.fault import Fault

Need = Literal["hosts", "iptables", "tc", "tun", "ss", "faketime", "tmpfs", "fuse"]


class Kind(NamedTuple):
    """A kind of fault. needs: what the machine must have for it, see `machine/capabilities.py`."""

    fault: Fault
    needs: tuple[Need, ...] = ()


KINDS: Final[dict[str, Kind]] = {
    "kill": Kind(processes.kill),
    "kill-majority": Kind(processes.kill),
    "outage": Kind(processes.kill),
    "stop": Kind(processes.stop),
    "starve": Kind(processes.starve),
    "host": Kind(processes.kill),
    "restart": Kind(processes.restart),
    "wipe": Kind(processes.wipe),
    "transfer": Kind(processes.transfer),
    "rolling-restart": Kind(planned_work.rolling_restart),
    "cut-off": Kind(network.cut_off, ("hosts", "iptables")),
    "partition": Kind(network.partition, ("hosts", "iptables")),
    "one-way": Kind(network.one_way, ("hosts", "iptables")),
    "bridge": Kind(network.bridge, ("hosts", "iptables")),
    "broken-link": Kind(network.break_link, ("hosts", "iptables")),
    "loss": Kind(network.lose_packets, ("hosts", "iptables")),
    "slow-link": Kind(network.slow_link, ("hosts", "tc")),
    "delay": Kind(network.delay, ("hosts", "tun")),
    "reorder": Kind(network.reorder, ("hosts", "tun")),
    "reset": Kind(network.reset, ("hosts", "ss")),
    "clock": Kind(resources.jump_clock, ("faketime",)),
    "full-disk": Kind(resources.fill_disk, ("tmpfs",)),
    "descriptors": Kind(resources.take_descriptors),
    "storm": Kind(resources.storm),
    "flipped-bits": Kind(damage.flip_bits),
    "truncated": Kind(damage.truncate_files),
    "power": Kind(disks.cut_power, ("fuse",)),
    "blackout": Kind(disks.cut_power, ("fuse",)),
    "sync-fails": Kind(disks.fail_syncs, ("fuse",)),
    "slow-disk": Kind(disks.slow_disk, ("fuse",)),
    "hanging-disk": Kind(disks.hang_disk, ("fuse",)),
    "lone-copy": Kind(sequences.lone_copy, ("hosts", "iptables", "fuse")),
    "lost-settler": Kind(sequences.lost_settler, ("fuse",)),
    "replace": Kind(membership.replace),
    "lost-host": Kind(membership.lose_host),
}
