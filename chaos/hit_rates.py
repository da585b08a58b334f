"""The command `python -m chaos mutations`: how many seeds find each planted mistake."""

from __future__ import annotations

import ast
import itertools
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final

import click

from chaos.model.generate import generate_script
from chaos.model.runner import run_seed
from chaos.simulation.faults import FAULT_KINDS
from chaos.simulation.mutations import MUTATIONS, SCRIPTED
from chaos.simulation.seed_runner import SeedJob, run_job, run_seeds

ROOT: Final = Path(__file__).parents[1]


def jobs_for(name: str, first_seed: int) -> Iterator[SeedJob]:
    """Yield a job with the mistake `name` for each seed that has the clients that it needs."""
    mutation = MUTATIONS[name]
    for seed in itertools.count(first_seed):
        job = SeedJob(seed, mutation.kinds, mutation=name, simulator=mutation.simulator)
        if mutation.simulator == "model":
            if {*mutation.needs.split()} <= generate_script(seed).features:
                yield job
        elif mutation.kinds == FAULT_KINDS and job.plan.delays:
            continue  # That scenario lacks the usual clients.
        elif not mutation.needs or getattr(job.plan, mutation.needs):
            yield job


def find_mistake(job: SeedJob, *, checks_seed: bool = True) -> str:
    """Return the first problem of a seed that fails with its mistake, or "" if it passes.

    Raises `AssertionError` if the failure proves nothing, because the edit is nonsense or the seed
    also fails without it. The second check, `checks_seed`, takes another run.
    """
    problems = _problems(job)
    if not problems:
        return ""
    if "NameError" in problems[0] or "StaleEditError" in problems[0]:
        raise AssertionError(f"the edit for {job.mutation} is out of date: {problems[0]}")
    if checks_seed and (real := _problems(replace(job, mutation=""))):
        raise AssertionError(f"{job} also fails without the mistake: {real[0]}")
    return f"seed {job.seed}: {problems[0]}"


@cache  # Many mistakes check the same seeds without the mistake.
def _problems(job: SeedJob) -> tuple[str, ...]:
    return run_job(job, lambda seed: run_seed(seed).problem).problems


def scripted_tests(name: str) -> list[str]:
    """Return the pytest IDs of the tests that plant the mistake `name`, and assert its effect."""
    return [test for test, strings in _tests_with_mistakes().items() if name in strings]


@cache
def _tests_with_mistakes() -> dict[str, set[object]]:
    """Return the constants in each test that calls `mutated`."""
    return {
        f"{path.relative_to(ROOT)}::{function.name}": {
            node.value for node in ast.walk(function) if isinstance(node, ast.Constant)
        }
        for path in sorted(ROOT.glob("tests/**/test_*.py"))
        if "mutated(" in (text := path.read_text(encoding="utf-8"))
        for function in ast.parse(text).body
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        and function.name.startswith("test_")
        and "mutated(" in ast.unparse(function)
    }


def run_tests(tests: list[str]) -> bool:
    """Run `tests` with pytest, and return whether they all pass."""
    command = [sys.executable, "-m", "pytest", "-q", *tests]
    return not subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode  # noqa: S603


@click.command()
@click.option("--only", default="", help="These mistakes only, such as no-sync,two-votes.")
@click.option(
    "--runs", default=20, type=click.IntRange(min=1), show_default=True, help="Seeds per mistake."
)
@click.option("--first-seed", type=int, help="Start at this seed, instead of a random one.")
@click.option("--no-scripted", is_flag=True, help="Don't run the scripted tests.")
@click.option("--jobs", default=os.cpu_count() or 1, show_default=True, help="Processes at a time.")
def mutations(
    only: str,
    runs: int,
    first_seed: int | None,
    no_scripted: bool,  # noqa: FBT001 - click gives it by name
    jobs: int,
) -> None:
    """Plant known mistakes one at a time, and measure how many fresh seeds find each.

    For a mistake that only a scripted test finds, run that test.
    """
    names = only.split(",") if only else list(MUTATIONS)
    unknown = [name for name in names if name not in MUTATIONS]
    if unknown:
        raise click.BadParameter(f"{', '.join(unknown)}: there are {', '.join(MUTATIONS)}")
    first_seed = random.randrange(10**9) if first_seed is None else first_seed
    missed, not_run = [], []
    for name in names:
        if MUTATIONS[name].simulator != SCRIPTED:
            seed_jobs = list(itertools.islice(jobs_for(name, first_seed), runs))
            hits = [*filter(None, run_seeds(find_mistake, seed_jobs, processes=min(jobs, runs)))]
            is_found = bool(hits)
            outcome = f"{len(hits):>3} of {runs} seeds  {hits[0][:70] if hits else ''}"
        elif not no_scripted and (tests := scripted_tests(name)):
            is_found = run_tests(tests)
            outcome = f"{'found' if is_found else 'not found'} by {', '.join(tests)}"
        else:
            not_run.append(name)
            print(f"{name:<27}not run: only a scripted test finds it", flush=True)
            continue
        if not is_found:
            missed.append(name)
        print(f"{name:<27}{outcome}", flush=True)
    print(
        f"{'FAIL' if missed else 'PASS'} mistakes={len(names)}"
        f" found={len(names) - len(missed) - len(not_run)} not-run={len(not_run)}"
        f" missed={','.join(missed) or 'none'} first-seed={first_seed}"
    )
    if missed:
        sys.exit(1)
