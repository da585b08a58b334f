"""Earlier programs, out of the repository's history, to run beside the present one."""

from __future__ import annotations

import os
import subprocess
from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

import pytest

ROOT = Path(__file__).parents[2]
COMMIT = "6fa3d11"
"""What counts as the first release: it knows format 1."""
COMMITS = {1: COMMIT, 3: "c9f7d6c", 4: "42d9ba6", 5: "181864c7", 6: "b5b2ed01", 7: "de5609d2"}
"""The versions from which clusters must be able to upgrade, by their formats."""


def environment(folder: Path, commit: str = COMMIT) -> dict[str, str]:
    """Unpack the program into `folder`; return the environment in which it runs.

    Skips the test where the clone does not reach so far back.
    """
    command = ["git", "archive", "--format=zip", "-0", commit, "cluster", "nodes"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"{commit} is not in this clone: {archive.stderr.decode().strip()}")
    with ZipFile(BytesIO(archive.stdout)) as files:
        files.extractall(folder)
    # Before the installed package, whose path is the same for all else.
    return {**os.environ, "PYTHONPATH": f"{folder / 'cluster'}{os.pathsep}{folder / 'nodes'}"}
