"""Stand-ins for `rabbitmq-diagnostics`, `rabbitmqctl` and `rabbitmq-plugins` in the container.

Health checks run every few seconds, often with a short timeout. So this module talks to the
control socket itself, and imports nothing else unless it has to.
"""
# ruff: noqa: TID251 - importing trio would take longer than the whole check

from __future__ import annotations

import json
import os
import socket
import sys
import time
from contextlib import chdir
from pathlib import Path
from typing import Any, Final

USAGE_EXIT_CODE: Final = 64
UNAVAILABLE_EXIT_CODE: Final = 69
"""The exit codes of RabbitMQ's tools."""
REPLY_TIMEOUT_S: Final = 15.0
STARTUP_TIMEOUT_S: Final = 300.0
POLL_INTERVAL_S: Final = 0.2

_FLAGS: Final = frozenset(
    {"-q", "--quiet", "-s", "--silent", "-l", "--longnames", "--offline", "--online"}
)
_OPTIONS: Final = frozenset({"-n", "--node", "-t", "--timeout", "--erlang-cookie"})
_CHECKS: Final = frozenset(
    {
        *("ping", "status", "is_running", "node_health_check", "await_startup", "wait"),
        *("check_running", "check_alarms", "check_local_alarms", "check_virtual_hosts"),
        *("check_port_connectivity", "check_port_listener", "check_protocol_listener"),
    }
)
_PROTOCOLS: Final = ("amqp", "mqtt", "stomp", "stream")


class CheckFailed(Exception):
    """The node isn't healthy; the message says why."""


def main(tool: str, arguments: list[str]) -> int:
    """Run one of RabbitMQ's tools, and return its exit code."""
    words, options = _split_arguments(arguments)
    is_quiet = not options.keys().isdisjoint({"-q", "--quiet", "-s", "--silent"})
    if tool == "rabbitmq-plugins":
        return _change_plugins(words)
    if not words or words[0] not in _CHECKS:
        has_quiet = is_quiet and words[:1] != [] and words[0].startswith("list_")
        command = [sys.executable, "-m", "leveret.cli.main", "ctl", *words]
        os.execv(sys.executable, command + ["--quiet"] * has_quiet)  # noqa: S606 - our own command
    timeout = options.get("-t") or options.get("--timeout") or ""
    try:
        if words[0] in {"await_startup", "wait"}:
            _await_startup(float(timeout) if timeout.isdecimal() else STARTUP_TIMEOUT_S)
        status = _read_status()
        _check(words[0], "".join(words[1:2]).lower(), status)
    except CheckFailed as error:
        sys.stderr.write(f"Error: {error}\n")
        return UNAVAILABLE_EXIT_CODE
    if words[0] == "ping":
        sys.stdout.write("Ping succeeded\n")
    elif not is_quiet:
        sys.stdout.write(f"Node {status['name']} is fully booted and running; the check passed\n")
    return 0


def _split_arguments(arguments: list[str]) -> tuple[list[str], dict[str, str]]:
    """Separate the command's words from the options that all of RabbitMQ's tools share."""
    words, options, rest = [], {}, iter(arguments)
    for word in rest:
        name, equals, value = word.partition("=")
        if word == "--":
            words += [word, *rest]
        elif word in _FLAGS:
            options[word] = ""
        elif name in _OPTIONS:
            options[name] = value if equals else next(rest, "")
        else:
            words.append(word)
    if words[:1] == ["-p"]:  # rabbitmqctl also accepts this option before the command
        words = [*words[2:3], *words[:2], *words[3:]]
    return words, options


def _read_status() -> dict[str, Any]:
    data_dir = os.environ.get("LEVERET_NODE_DATA_DIR")
    folders = [Path(data_dir)] if data_dir else [*Path(".leveret").glob("*")]
    if not data_dir:  # A health check may run in another folder than the node.
        folders += Path(os.environ.get("HOME", "."), ".leveret").glob("*")
    for folder in folders:
        try:
            with socket.socket(socket.AF_UNIX) as control:
                control.settimeout(REPLY_TIMEOUT_S)
                with chdir(folder):  # The full path may be too long for a socket.
                    control.connect("control.sock")
                control.sendall(b'{"do": "status"}\n')
                with control.makefile("rb") as replies:
                    reply = json.loads(replies.readline())
        except (OSError, ValueError):
            continue
        if "error" in reply:
            raise CheckFailed(reply["error"]["text"])
        status: dict[str, Any] = reply["ok"]
        return status
    raise CheckFailed("no node answers; if it is running, set LEVERET_NODE_DATA_DIR to its folder")


def _await_startup(timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        try:
            return _check("check_running", "", _read_status())
        except CheckFailed:
            time.sleep(POLL_INTERVAL_S)
    return None


def _check(name: str, argument: str, status: dict[str, Any]) -> None:
    # A member that waits for a majority is alive, and a liveness probe must not restart it.
    if status["phase"] != "serving" and not (name == "ping" and status["peers"]):
        raise CheckFailed(f"node {status['name']} is {status['phase']}, and serves no clients")
    if name in {"check_alarms", "check_local_alarms", "node_health_check"}:
        alarms = status["alarms"]
        if name != "check_alarms":
            alarms = alarms if _has_local_alarm(status) else []
        if alarms:
            raise CheckFailed(f"publishers are blocked: {'; '.join(alarms)}")
    listeners = {"http": status["management"]}
    for protocol in _PROTOCOLS:
        listeners |= {protocol: status[protocol], f"{protocol}/ssl": status[f"{protocol}_tls"]}
        listeners[f"{protocol}s"] = status[f"{protocol}_tls"]
    ports = {at.rstrip("/").rpartition(":")[2] for found in listeners.values() for at in found}
    if (name == "check_port_listener" and argument not in ports) or (
        name == "check_protocol_listener" and not listeners.get(argument.rstrip("0123456789-."))
    ):
        raise CheckFailed(f"node {status['name']} has no listener for {argument!r}")


def _has_local_alarm(status: dict[str, Any]) -> bool:
    used, limit = status["memory_bytes"], status["memory_limit_bytes"]
    is_memory_low = used is not None and limit is not None and used >= limit
    return bool(is_memory_low or status["disk_free_bytes"] < status["disk_free_limit_bytes"])


def _change_plugins(words: list[str]) -> int:
    """Edit `enabled_plugins`, which the node reads at its next start."""
    from leveret.node.configuration.rabbitmq import files  # noqa: PLC0415 - health checks don't need it

    path = files.plugins_path(os.environ)
    try:
        found = files.read_plugins(path)
        enabled = set(files.IMAGE_PLUGINS if found is None else found)
        match words:
            case ["list", *_]:
                sys.stdout.writelines(f"[E*] {name}\n" for name in sorted(enabled))
                return 0
            case ["enable", *names]:
                wanted = enabled | set(names)
            case ["disable", *names]:
                wanted = enabled - set(names)
            case ["set", *names]:
                wanted = set(names)
            case _:
                sys.stderr.write("Error: use list, enable, disable or set\n")
                return USAGE_EXIT_CODE
        if wanted != enabled:
            path.write_text(f"[{','.join(sorted(wanted))}].\n", encoding="utf-8")
            sys.stdout.write("The change takes effect at the node's next start.\n")
    except (OSError, files.RabbitmqFileError) as error:
        sys.stderr.write(f"Error: {error}\n")
        return UNAVAILABLE_EXIT_CODE
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
