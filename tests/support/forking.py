"""Forks `leveret` commands from a process that has already imported them.

Imports are four fifths of the time that a node takes to start. The fork server of
`multiprocessing` doesn't fit: a process has only one, and it imports the main module in each child.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

MAIN = "leveret.cli.main"
COMMAND = [sys.executable, "-m", MAIN]
PRELOADED = ("leveret.cli.node", "leveret.server.application", "leveret.server.environment")


class ForkServer:
    """A process that forks and reaps children on request. It ends when its input is closed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-P", __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        atexit.register(self._process.communicate)

    def call(self, *request: object) -> int | None:
        with self._lock:
            print(json.dumps(request), file=self._process.stdin, flush=True)
            return json.loads(self._process.stdout.readline())


@cache
def fork_server(_key: object) -> ForkServer:
    """Return the server for a key. Its children all hash strings with the same seed."""
    return ForkServer()


class ForkedProcess:
    """A `leveret` command that appends its output to a file. The methods are those of `Popen`."""

    def __init__(
        self,
        server: ForkServer,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
    ) -> None:
        log.touch()
        self._server = server
        self.args = list(map(str, arguments))
        self.pid = server.call("fork", self.args, dict(environment), str(Path.cwd()), str(log))
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None:
            self.returncode = self._server.call("poll", self.pid)
        return self.returncode

    def wait(self, timeout: float = float("inf")) -> int:
        deadline = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(self.args, timeout)
            time.sleep(0.005)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _serve() -> None:
    for module in PRELOADED:
        importlib.import_module(module)
    gc.freeze()  # A collection in a child would copy all pages.
    # Ctrl-C ends the children, and the tests then still ask for their exit codes.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    exit_codes: dict[int, int | None] = {}
    for line in sys.stdin:
        match json.loads(line):
            case ["fork", *details]:
                if (pid := os.fork()) == 0:
                    _run_command(*details)
                    return
                exit_codes[pid] = None
                print(pid, flush=True)
            case ["poll", pid]:
                if exit_codes[pid] is None and (ended := os.waitpid(pid, os.WNOHANG))[0]:
                    exit_codes[pid] = os.waitstatus_to_exitcode(ended[1])
                print(json.dumps(exit_codes[pid]), flush=True)
    for pid, code in exit_codes.items():
        if code is None:
            os.kill(pid, signal.SIGKILL)


def _run_command(arguments: list[str], environment: dict[str, str], folder: str, log: str) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    with Path(os.devnull).open("rb") as nothing, Path(log).open("ab") as output:
        for descriptor, file in enumerate((nothing, output, output)):
            os.dup2(file.fileno(), descriptor)
    sys.argv[1:] = arguments
    runpy.run_module(MAIN, run_name="__main__")


if __name__ == "__main__":
    _serve()
