"""The commands `python -m chaos sim` and `mutations`, which run simulated clusters."""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing

import click

from chaos.simulation import gray_failures, maintenance
from chaos.simulation.faults import FAULT_KINDS
from chaos.simulation.mutations import MUTATIONS, mutated
from chaos.simulation.scenario import simulate
from chaos.simulation.seed_runner import (
    SeedJob,
    SeedSummary,
    run_job,
    run_seeds,
    run_with_and_without_mutation,
)

FALLBACK_SEED_COUNT = 20
"""The number of other seeds to try when a planted bug's known seeds no longer detect it."""
PROGRESS_BAR_WIDTH = 40


def _parse_seeds(text: str) -> range:
    first, _, last = text.partition("-")
    try:
        seeds = range(int(first), int(last or first) + 1)
    except ValueError:
        seeds = range(0)
    if not seeds:
        raise click.BadParameter(f"{text!r} is neither a seed nor seeds such as 0-299")
    return seeds


def _parse_fault_kinds(text: str) -> tuple[str, ...]:
    kinds = tuple(text.split(",")) if text else FAULT_KINDS
    known = (*FAULT_KINDS, *maintenance.MAINTENANCE_KINDS, *gray_failures.GRAY_FAILURE_KINDS)
    unknown = [kind for kind in kinds if kind not in known]
    if unknown:
        raise click.BadParameter(
            f"{', '.join(unknown)}: there is no such fault; there are {', '.join(known)}"
        )
    if {*kinds} & {*FAULT_KINDS} and {*kinds} & {*maintenance.MAINTENANCE_KINDS}:
        raise click.BadParameter(
            f"{' and '.join(maintenance.MAINTENANCE_KINDS)} allow no repeats, so they run without "
            "other faults"
        )
    if {*kinds} & {*gray_failures.GRAY_FAILURE_KINDS} and {*kinds} - {
        *gray_failures.GRAY_FAILURE_KINDS
    }:
        raise click.BadParameter(
            f"{', '.join(gray_failures.GRAY_FAILURE_KINDS)} must not delay confirms, so they run "
            "without other faults. To combine faults, use slow-disk and bridge"
        )
    return kinds


@click.command()
@click.option("--seed", type=int, help="Run this seed alone.")
@click.option("--seeds", default="0-19", show_default=True, help="Run these seeds.")
@click.option("--faults", default="", help="Draw from these faults only, such as kill,isolate.")
@click.option(
    "--nodes", type=click.IntRange(min=1), help="Nodes of each cluster, instead of mostly three."
)
@click.option("--amqp10", is_flag=True, help="Let the clients of queues use AMQP 1.0.")
@click.option("--mutation", default="", help="Plant this known mistake first.")
@click.option("--jobs", default=os.cpu_count() or 1, show_default=True, help="Processes at a time.")
@click.option("--trace", is_flag=True, help="Print all events and logs; for one seed.")
@click.option("--history", is_flag=True, help="Print the history as lines of JSON; for one seed.")
def sim(
    seed: int | None,
    seeds: str,
    faults: str,
    nodes: int | None,
    amqp10: bool,  # noqa: FBT001
    mutation: str,
    jobs: int,
    trace: bool,  # noqa: FBT001 - click gives it by name
    history: bool,  # noqa: FBT001
) -> None:
    """Simulate whole clusters: partitions, crashes, power loss, bad disks, from seeds.

    Prints a line a seed, and at the end PASS or FAIL. The same seed gives the same run.
    """
    if nodes is not None and nodes < 3 and not faults:
        raise click.UsageError(
            "some faults need three nodes. For a smaller cluster, choose the faults yourself, "
            "for example with --faults kill"
        )
    kinds, simulator = _parse_fault_kinds(faults), "amqp10" if amqp10 else "nodes"
    if mutation and mutation not in MUTATIONS:
        raise click.BadParameter(f"{mutation!r} is none of {', '.join(MUTATIONS)}")
    if trace or history:
        if seed is None:
            raise click.BadParameter("--trace and --history are for one --seed")
        with mutated(mutation):
            job = SeedJob(seed, kinds, nodes, simulator=simulator)
            result = simulate(job.plan, print_trace=print if trace else None)
        if history:
            for line in result.history.json_lines():
                print(line)
        for problem in result.problems:
            print(f"  {problem}")
        sys.exit(1 if result.problems else 0)
    chosen = _parse_seeds(seeds) if seed is None else range(seed, seed + 1)
    seed_jobs = [SeedJob(number, kinds, nodes, mutation, simulator) for number in chosen]
    processes = max(1, min(jobs, len(seed_jobs)))
    began_s = time.monotonic()
    failed: list[SeedSummary] = []
    total: Counter[str] = Counter()
    simulated_s = 0.0
    for done, summary in enumerate(run_seeds(run_job, seed_jobs, processes=processes), 1):
        _clear_progress()
        print(summary.summary_line, flush=True)
        for problem in summary.problems:
            print(f"  {problem}", flush=True)
        if summary.problems:
            failed.append(summary)
        total += summary.counts
        simulated_s += summary.simulated_s
        _show_progress(done, len(seed_jobs), len(failed), time.monotonic() - began_s)
    _clear_progress()
    options = "".join(
        f" --{name} {value}"
        for name, value in (("faults", faults), ("nodes", nodes), ("mutation", mutation))
        if value
    )
    options += " --amqp10" if amqp10 else ""
    for summary in failed:
        print(f"replay: python -m chaos sim --seed {summary.seed}{options} --trace")
    counts = " ".join(f"{name}={count:,}" for name, count in sorted(total.items()))
    print(
        f"{'FAIL' if failed else 'PASS'} seeds={len(seed_jobs)} failed={len(failed)}"
        f" simulated={simulated_s / 3600:.2f}h {counts} in {time.monotonic() - began_s:.0f} s"
    )
    if failed:
        sys.exit(1)


@click.command()
@click.option("--only", default="", help="These mistakes only, such as no-sync,two-votes.")
@click.option("--hunt", is_flag=True, help="Look for seeds that find them, in place of the known.")
@click.option("--seeds", default="0-299", show_default=True, help="Where to hunt.")
@click.option("--jobs", default=os.cpu_count() or 1, show_default=True, help="Processes at a time.")
def mutations(only: str, hunt: bool, seeds: str, jobs: int) -> None:  # noqa: FBT001 - click's
    """Plant known mistakes one at a time, and see that the simulation finds each.

    Replays for each the seeds that are known to find it, until one does, and then some others.
    """
    names = only.split(",") if only else list(MUTATIONS)
    unknown = [name for name in names if name not in MUTATIONS]
    if unknown:
        raise click.BadParameter(f"{', '.join(unknown)}: there are {', '.join(MUTATIONS)}")
    found = set[str]() if hunt else _replay_known_seeds(names, jobs=jobs)
    for name in names:
        mutation = MUTATIONS[name]
        if mutation.simulator == "scene":
            print(f"{name:<26} by a test of its own", flush=True)
            found.add(name)
        elif name not in found:
            # A code change can alter the run that a seed produces, so try some other seeds, too.
            others = (
                _parse_seeds(seeds) if hunt else (*mutation.seeds[1:], *range(FALLBACK_SEED_COUNT))
            )
            if _search_seeds(name, others, jobs=jobs):
                found.add(name)
    missed = [name for name in names if name not in found]
    print(
        f"{'FAIL' if missed else 'PASS'} mistakes={len(names)} found={len(names) - len(missed)}"
        f" missed={','.join(missed) or 'none'}"
    )
    if missed:
        sys.exit(1)


def _replay_known_seeds(names: list[str], *, jobs: int) -> set[str]:
    """Run each mutation (planted bug) with the fastest seed that is known to detect it.

    Return the names of the mutations that were detected.
    """
    known = [name for name in names if MUTATIONS[name].seeds]
    seed_jobs = [_mutation_job(name, MUTATIONS[name].seeds[0]) for name in known]
    runs = run_seeds(run_with_and_without_mutation, seed_jobs, processes=min(jobs, len(seed_jobs)))
    return {
        name
        for name, (mutated_run, clean_run) in zip(known, runs, strict=True)
        if _is_detected(name, mutated_run, clean_run, cpu_s=mutated_run.cpu_s)
    }


def _search_seeds(name: str, seeds: Sequence[int], *, jobs: int) -> bool:
    """Search for a seed that fails with the mutation and passes without it."""
    seed_jobs = [_mutation_job(name, seed) for seed in seeds]
    cpu_s = 0.0
    with closing(
        run_seeds(run_with_and_without_mutation, seed_jobs, processes=min(jobs, len(seed_jobs)))
    ) as runs:
        for mutated_run, clean_run in runs:
            cpu_s += mutated_run.cpu_s
            if _is_detected(name, mutated_run, clean_run, cpu_s=cpu_s):
                return True
    print(f"{name:<26} not found in {len(seed_jobs)} seeds, {cpu_s:.0f} s", flush=True)
    return False


def _mutation_job(name: str, seed: int) -> SeedJob:
    mutation = MUTATIONS[name]
    return SeedJob(seed, mutation.kinds, mutation=name, simulator=mutation.simulator)


def _is_detected(
    name: str, mutated_run: SeedSummary, clean_run: SeedSummary | None, *, cpu_s: float
) -> bool:
    """Return whether a seed fails with the mutation but passes without it, and print the result."""
    if clean_run is None:
        return False
    problem = mutated_run.problems[0]
    if any(word in problem for word in ("NameError", "StaleEditError")):
        raise click.ClickException(f"{name} is not a mistake but nonsense: {problem}")
    if clean_run.problems:
        print(
            f"{name:<26} seed {mutated_run.seed} fails without it: {clean_run.problems[0]}",
            flush=True,
        )
        return False
    print(f"{name:<26} seed {mutated_run.seed:<4} {cpu_s:5.0f} s  {problem[:90]}", flush=True)
    return True


def _show_progress(done: int, total: int, failed: int, elapsed_s: float) -> None:
    if sys.stderr.isatty():
        bar = ("#" * (PROGRESS_BAR_WIDTH * done // total)).ljust(PROGRESS_BAR_WIDTH, ".")
        left_s = elapsed_s / done * (total - done)
        print(
            f"[{bar}] {done}/{total} failed={failed} {left_s:.0f} s left",
            end="",
            file=sys.stderr,
            flush=True,
        )


def _clear_progress() -> None:
    if sys.stderr.isatty():
        print("\r\033[K", end="", file=sys.stderr, flush=True)
