"""Runs code in a new Python interpreter."""

import subprocess
import sys
import textwrap


def python(program, *args):
    """Run a program in a process of its own, which may change what an import finds."""
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program), *args],
        capture_output=True,
        text=True,
        check=False,
    )
    assert "" == done.stderr
    return done.stdout.split()
