"""Parses `rabbitmq.conf` and `enabled_plugins`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from leveret.node.configuration.text_files import decode_text_file

FOLDER_VARIABLE: Final = "LEVERET_RABBITMQ_FOLDER"
"""Names the folder with RabbitMQ's files. Without this variable, nothing of RabbitMQ's is read."""
IMAGE_PLUGINS: Final = ("rabbitmq_management", "rabbitmq_prometheus")
"""The plug-ins that RabbitMQ's image enables."""
ENCRYPTED_PREFIX: Final = "encrypted:"
"""Marks a value that only RabbitMQ can decrypt."""
_LINE: Final = re.compile(r"((?:\\.|[\w.@/:-])+)\s*=\s*(?:'([^']*)'\s*(?:#.*)?|([^#]*)(?:#.*)?)")
_VARIABLE: Final = re.compile(r"\$\((\w+)\)")


class RabbitmqFileError(Exception):
    """A file or a value of RabbitMQ's configuration is unusable."""

    def __init__(self, subject: str, origin: str, advice: str) -> None:
        super().__init__(f"{subject} ({origin}): {advice}")
        self.subject, self.origin, self.advice = subject, origin, advice


class Entry(NamedTuple):
    """The value of one of RabbitMQ's settings, and where it comes from."""

    value: str
    origin: str


def read_conf_files(paths: Iterable[Path], environment: Mapping[str, str]) -> dict[str, Entry]:
    """Return the settings of the files, by key. A folder stands for its `.conf` files.

    environment: the values for `$(NAME)`.

    Raises:
        RabbitmqFileError: a file is unreadable or malformed.
    """
    entries: dict[str, Entry] = {}
    for path in paths:
        for file in sorted(path.glob("*.conf")) if path.is_dir() else [path]:
            for number, line in enumerate(read_text(file).splitlines(), 1):
                if line.strip() and not line.lstrip().startswith("#"):
                    key, entry = _parse_line(line, f"{file}, line {number}", environment)
                    entries[key] = entry
    return entries


def _parse_line(line: str, origin: str, environment: Mapping[str, str]) -> tuple[str, Entry]:
    found = _LINE.fullmatch(line.strip())
    if found is None:  # Don't quote the line, which may hold a password.
        raise RabbitmqFileError("this line is not a setting", origin, "write KEY = VALUE")
    key, value = found[1], found[3].strip() if found[2] is None else found[2]
    for variable in _VARIABLE.findall(value):
        if variable not in environment:
            raise RabbitmqFileError(key, origin, f"set the environment variable {variable}")
    return key, Entry(_VARIABLE.sub(lambda name: environment[name[1]], value), origin)


def plugins_path(environment: Mapping[str, str]) -> Path:
    """Return where a container has its `enabled_plugins` file."""
    default = Path(environment.get(FOLDER_VARIABLE, "/etc/rabbitmq"), "enabled_plugins")
    return Path(environment.get("RABBITMQ_ENABLED_PLUGINS_FILE") or default)


def read_plugins(path: Path) -> list[str] | None:
    """Return the names in an `enabled_plugins` file, or None if there is no such file.

    Raises:
        RabbitmqFileError: the file is unreadable or malformed.
    """
    if not path.is_file():
        return None
    text = re.sub(r"%.*", "", read_text(path)).strip()
    if text and not re.fullmatch(r"\[[\w\s,']*\]\s*\.?", text):
        advice = "write the plug-ins like this: [rabbitmq_management,rabbitmq_mqtt]."
        raise RabbitmqFileError("the list of plug-ins is malformed", str(path), advice)
    return re.findall(r"\w+", text.lower())


def read_text(path: Path) -> str:
    """Return a file's text, in which every line ends with a line feed.

    Raises:
        RabbitmqFileError: the file is unreadable, or not text.
    """
    try:
        return re.sub(r"\r\n?", "\n", decode_text_file(path.read_bytes()))
    except OSError as error:
        advice = f"{error.strerror}; correct the path or the file's permissions"
    except ValueError as error:
        advice = str(error)
    raise RabbitmqFileError("the file cannot be read", str(path), advice)
