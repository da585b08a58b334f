"""Runs `leveret ctl` against real nodes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.nodes import LeveretProcess


def data_of(member: LeveretProcess) -> Path:
    return Path(member.arguments[member.arguments.index("--data-dir") + 1])


def ctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "leveret.cli.main", "ctl", *arguments],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
