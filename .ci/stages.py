"""Runs Makefile targets in order, even after a failure, and summarizes their test results.

    python .ci/stages.py [--background TARGET] TARGET...

The background target runs in parallel with the others, and its output is shown after theirs.
The last line counts all tests. The exit code is 1 if any target failed.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO
from xml.etree import ElementTree as ET


class Stage:
    """A running target, whose pytest writes a report into `folder`."""

    def __init__(self, target: str, folder: Path, output: IO[bytes] | None = None) -> None:
        self.target = target
        self._report = folder / f"{target}.xml"
        command = ["make", "--no-print-directory", target, f"REPORT=--junitxml={self._report}"]
        self._process = subprocess.Popen(command, stdout=output, stderr=output)

    def wait(self) -> tuple[Counter[str], list[str]]:
        """Return how many tests passed and were skipped, and what failed."""
        code = self._process.wait()
        counts, failures = Counter[str](), []
        if self._report.exists():
            for case in ET.parse(self._report).iter("testcase"):  # noqa: S314 - pytest wrote it
                results = {child.tag for child in case}
                if results & {"failure", "error"}:
                    failures.append(f"{self.target}: {case.get('classname')}::{case.get('name')}")
                else:
                    counts["skipped" if "skipped" in results else "passed"] += 1
        if code and not failures:  # a linter failed, or pytest itself
            failures.append(f"{self.target}: see the output of `make {self.target}` above")
        return counts, failures


def main() -> int:
    """Run the targets of the command line, and return the exit code."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--background")
    parser.add_argument("targets", nargs="+")
    options = parser.parse_args()
    start = datetime.now(UTC)

    def announce(text: str) -> None:
        minutes, seconds = divmod((datetime.now(UTC) - start).seconds, 60)
        print(f"\n[{minutes}:{seconds:02}] {text}", flush=True)

    with TemporaryDirectory() as name, Path(name, "output").open("w+b") as output:
        folder = Path(name)
        background = Stage(options.background, folder, output) if options.background else None
        results = []
        for target in options.targets:
            announce(f"make {target}")
            results.append(Stage(target, folder).wait())
        if background is not None:
            announce(f"make {background.target}, which has been running in the background")
            results.append(background.wait())
            output.seek(0)
            print(output.read().decode(errors="replace"))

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
