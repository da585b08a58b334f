"""Collects RabbitMQ's environment variables, including those in `rabbitmq-env.conf`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from .files import read_text

KEYS_BY_VARIABLE: Final = {
    "RABBITMQ_DEFAULT_USER": "default_user",
    "RABBITMQ_DEFAULT_PASS": "default_pass",
    "RABBITMQ_DEFAULT_VHOST": "default_vhost",
}
READ_VARIABLES: Final = re.compile(
    r"RABBITMQ_(CONFIG_FILES?|ENABLED_PLUGINS(_FILE)?|NODE_PORT|NODE_IP_ADDRESS|CONF_ENV_FILE"
    r"|ADVANCED_CONFIG_FILE|DEFAULT_(USER|PASS|VHOST)(_FILE)?|SERVER_\w+_ARGS)"
)
RESTRICTING_VARIABLES: Final = re.compile(
    r"RABBITMQ_((MANAGEMENT_)?SSL_(VERIFY|FAIL_IF_NO_PEER_CERT|DEPTH)|ENABLE_LDAP|LOAD_DEFINITIONS)"
)
"""Older images and Bitnami's turn these into settings that keep somebody out."""
_ASSIGNMENT: Final = re.compile(
    r"(?:export\s+)?(\w+)="
    r"""((?:"(?:[^"\\]|\\.)*+"|'[^']*'|\$\([^)]*\)|`[^`]*`|[^\s"'])*+)"""
    r"\s*(?:#.*)?"
)
_WORD_PART: Final = re.compile(r"""'([^']*)'|"((?:[^"\\]|\\.)*)"|([^'"]+)""")
_EXPANSION: Final = re.compile(r"\\(.)|\$(\w+)|\$\{(\w+)\}|[$`]")


class Variables(NamedTuple):
    """The variables that have a value, and the origin of all that only a shell could read."""

    values: dict[str, str]
    unreadable: dict[str, str]


def read_variables(folder: Path, environment: Mapping[str, str]) -> Variables:
    """Return the `RABBITMQ_` variables. The environment overrides the file.

    Raises:
        RabbitmqFileError: the file is unreadable.
    """
    file = Path(environment.get("RABBITMQ_CONF_ENV_FILE") or folder / "rabbitmq-env.conf")
    found, shell = Variables({}, {}), dict(environment)
    lines = read_text(file).replace("\\\n", "").splitlines() if file.is_file() else []
    for line in map(str.strip, lines):
        if assignment := _ASSIGNMENT.fullmatch(line):
            name = f"RABBITMQ_{assignment[1].removeprefix('RABBITMQ_')}"
            try:
                found.values[name] = shell[assignment[1]] = _expand(assignment[2], shell)
            except ValueError:
                shell[assignment[1]] = "\0"
                if READ_VARIABLES.fullmatch(name):
                    found.unreadable[name] = str(file)
        elif not re.fullmatch(r"(#.*|ulimit [\w -]+|export \w+)?", line):
            found.unreadable[file.name] = f"{file} has more than assignments"
    given = {name: one for name, one in environment.items() if name.startswith("RABBITMQ_") and one}
    return found._replace(values={name: one for name, one in (found.values | given).items() if one})


def _expand(word: str, shell: Mapping[str, str]) -> str:
    """Remove a word's quotes, and replace its variables. Raise ValueError if it runs a command."""

    def replace(found: re.Match[str]) -> str:
        value = found[1] or shell.get(found[2] or found[3] or "", "" if found.lastindex else "\0")
        if value == "\0":
            raise ValueError(word)
        return value

    parts = _WORD_PART.findall(word)
    return "".join(
        fixed or _EXPANSION.sub(replace, quoted or bare) for fixed, quoted, bare in parts
    )
