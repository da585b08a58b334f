"""Runs a script in a new simulated cluster, with the kind of run that it needs."""

from __future__ import annotations

from collections.abc import Callable

from chaos.model.generate import generate_script
from chaos.model.run import Outcome
from chaos.model.run_queue import QueueRun
from chaos.model.run_race import RaceRun
from chaos.model.run_stream import StreamRun
from chaos.model.steps import Script
from chaos.simulation.world import SimulatedCluster, run_simulated_cluster
from leveret.transport import TransportConfig


def run_script(script: Script, print_trace: Callable[[str], None] | None = None) -> Outcome:
    """Run a script in a new simulated cluster."""

    async def main(world: SimulatedCluster) -> Outcome:
        kind = StreamRun if script.is_stream else RaceRun if script.is_race else QueueRun
        return await kind(script, world).run()

    return run_simulated_cluster(
        script.seed,
        main,
        nodes=script.nodes,
        snapshot_entries=30,
        transport_config=TransportConfig(),
        print_trace=print_trace,
    )[0]


def run_seed(seed: int) -> Outcome:
    """Run the script that `seed` draws."""
    return run_script(generate_script(seed))
