"""Runs Makefile targets in order, even after a failure, and summarizes their test results.

    python .ci/stages.py [--background TARGET,TARGET...]... TARGET...

Each list of background targets runs in parallel with the others, and its output is shown last.
The last line counts all tests. The exit code is 1 if any target failed.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import NamedTuple, TextIO
from xml.etree import ElementTree as ET


class Result(NamedTuple):
    """How many tests of a target passed and were skipped, and what failed."""

    counts: Counter[str]
    failures: list[str]


def run_target(target: str, folder: Path, output: TextIO) -> Result:
    """Run a target, whose pytest writes a report into `folder`."""
    report = folder / f"{target}.xml"
    command = ["make", "--no-print-directory", target, f"REPORT=--junitxml={report}"]
    code = subprocess.run(command, stdout=output, stderr=output, check=False).returncode
    if code == -signal.SIGINT:  # Only the main thread gets the exception by itself.
        raise KeyboardInterrupt
    counts, failures = Counter[str](), []
    if report.exists():
        for case in ET.parse(report).iter("testcase"):  # noqa: S314 - pytest wrote it
            results = {child.tag for child in case}
            if results & {"failure", "error"}:
                failures.append(f"{target}: {case.get('classname')}::{case.get('name')}")
            else:
                counts["skipped" if "skipped" in results else "passed"] += 1
    if code and not failures:  # a linter failed, or pytest itself
        failures.append(f"{target}: see the output of `make {target}` above")
    return Result(counts, failures)


def main() -> int:
    """Run the targets of the command line, and return the exit code."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--background", action="append", default=[])
    parser.add_argument("targets", nargs="+")
    options = parser.parse_args()
    start = datetime.now(UTC)

    def announce(text: str, output: TextIO = sys.stdout) -> None:
        minutes, seconds = divmod((datetime.now(UTC) - start).seconds, 60)
        print(f"\n[{minutes}:{seconds:02}] {text}", file=output, flush=True)

    def run_in_order(targets: list[str], output: TextIO) -> list[Result]:
        results = []
        for target in targets:
            announce(f"make {target}", output)
            results.append(run_target(target, folder, output))
        return results

    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        outputs = {
            targets: stack.enter_context(TemporaryFile("a+", errors="replace"))
            for targets in options.background
        }
        threads = stack.enter_context(ThreadPoolExecutor())
        running = {
            targets: threads.submit(run_in_order, targets.split(","), output)
            for targets, output in outputs.items()
        }
        results = run_in_order(options.targets, sys.stdout)
        for targets, output in outputs.items():
            announce(f"waiting for what started in the background: {targets.replace(',', ', ')}")
            results += running[targets].result()
            output.seek(0)
            print(output.read())

    counts = sum((counts for counts, _ in results), Counter[str]())
    failures = [failure for _, failures in results for failure in failures]
    announce("done")
    for failure in failures:
        print(f"FAILED {failure}")
    print(f"{counts['passed']} passed, {len(failures)} failed, {counts['skipped']} skipped")
    return 1 if failures else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:  # the stages got the signal, too
        sys.exit(130)
