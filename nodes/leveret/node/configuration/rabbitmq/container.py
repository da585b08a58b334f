"""Reads the variables and mounted files that RabbitMQ's container image understands."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from leveret.node.configuration.text_files import read_secret

from .conversion import ALL_IPV4, GUEST, Conversion, convert_settings
from .erlang_settings import ARGUMENT, overlay, read_erlang_arguments, read_erlang_file
from .files import (
    FOLDER_VARIABLE,
    IMAGE_PLUGINS,
    Entry,
    RabbitmqFileError,
    plugins_path,
    read_conf_files,
    read_plugins,
    read_text,
)

IMAGE_DEFAULT: Final = "the default of RabbitMQ's image"

_KEYS_BY_VARIABLE: Final = {
    "RABBITMQ_DEFAULT_USER": "default_user",
    "RABBITMQ_DEFAULT_PASS": "default_pass",
    "RABBITMQ_DEFAULT_VHOST": "default_vhost",
}
_OTHER_VARIABLES: Final = frozenset(
    f"RABBITMQ_{name}"
    for name in (
        *("CONFIG_FILE", "CONFIG_FILES", "ENABLED_PLUGINS", "ENABLED_PLUGINS_FILE"),
        *("NODE_PORT", "NODE_IP_ADDRESS", "ADVANCED_CONFIG_FILE"),
        *("DEFAULT_USER_FILE", "DEFAULT_PASS_FILE", "DEFAULT_VHOST_FILE"),
    )
)
_SERVICE_VARIABLE: Final = re.compile(r"_(SERVICE_(HOST|PORT)|PORT$|PORT_\d)")


def read_container_settings(environment: Mapping[str, str]) -> Conversion:
    """Return the settings of a node in a container.

    Raises:
        RabbitmqFileError: a file or a value is unusable.
    """
    folder = Path(environment[FOLDER_VARIABLE])
    variables = {
        name: value for name, value in environment.items() if name.startswith("RABBITMQ_") and value
    }
    main_file = Path(variables.get("RABBITMQ_CONFIG_FILE", folder / "rabbitmq.conf"))
    if main_file.suffix not in {".conf", ".config"}:
        main_file = main_file.with_name(f"{main_file.name}.conf")
    paths = [main_file, Path(variables.get("RABBITMQ_CONFIG_FILES", folder / "conf.d"))]
    paths = [path for path in paths if path.exists() and path.suffix != ".config"]
    entries = read_conf_files(paths, environment)
    advanced = Path(variables.get("RABBITMQ_ADVANCED_CONFIG_FILE", folder / "advanced"))
    erlang_files = [one.with_suffix(".config") for one in (main_file, advanced) if one.name]
    erlang_files = [file for file in erlang_files if file.is_file()]
    for file in erlang_files:
        entries = overlay(entries, read_erlang_file(file))
    arguments = _read_server_arguments(folder, variables)
    for origin, text in arguments.items():
        entries = overlay(entries, read_erlang_arguments(text, origin))
    entries |= _entries_from_variables(variables, entries)
    plugins = read_plugins(plugins_path(environment))
    if "RABBITMQ_ENABLED_PLUGINS" in variables:
        plugins = re.findall(r"\w+", variables["RABBITMQ_ENABLED_PLUGINS"])
    # A container that has nothing of RabbitMQ's keeps Leveret's safer defaults.
    has_erlang = bool(erlang_files or arguments) or "RABBITMQ_ERLANG_COOKIE" in variables
    if not (entries or has_erlang or plugins is not None):
        conversion = convert_settings({}, ["rabbitmq_management"], wildcards=_wildcards())
        del conversion.settings["node.anonymous_user"], conversion.settings["node.loopback_users"]
        return conversion
    # RabbitMQ's image has this setting in conf.d, where a mounted folder hides it.
    if not (folder.is_mount() or (folder / "conf.d").is_mount()) and (
        entries.get("default_user", Entry(GUEST, "")).value == GUEST or _has_definitions(entries)
    ):
        entries.setdefault("loopback_users.guest", Entry("false", IMAGE_DEFAULT))
    if plugins is None:
        plugins = list(IMAGE_PLUGINS)
    conversion = convert_settings(entries, plugins, wildcards=_wildcards())
    conversion.notices += [
        f"no effect, except for arguments of the form -rabbit KEY VALUE: {origin}; if it makes "
        "RabbitMQ stricter, Leveret does NOT enforce that"
        for origin, text in arguments.items()
        if ARGUMENT.sub("", text).strip()
    ]
    known = {*_KEYS_BY_VARIABLE, *_OTHER_VARIABLES, *arguments}
    if ignored := sorted(
        one for one in variables.keys() - known if not _SERVICE_VARIABLE.search(one)
    ):
        conversion.notices.append(
            f"no effect: {', '.join(ignored)}; Leveret doesn't read these variables"
        )
    return conversion


def _has_definitions(entries: Mapping[str, Entry]) -> bool:
    return any("definitions" in key for key in entries)


def _read_server_arguments(folder: Path, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the texts that may hold arguments for the server, by their file or variable."""
    file = folder / "rabbitmq-env.conf"
    texts = {str(file): re.sub(r"(?m)^\s*#.*", "", read_text(file))} if file.is_file() else {}
    return texts | {
        name: value for name, value in variables.items() if re.search(r"_SERVER_\w+_ARGS$", name)
    }


def _entries_from_variables(
    variables: Mapping[str, str], from_files: Mapping[str, Entry]
) -> dict[str, Entry]:
    entries = {}
    for variable, key in _KEYS_BY_VARIABLE.items():
        if variable in variables:
            entries[key] = Entry(variables[variable], f"environment {variable}")
        elif path := variables.get(f"{variable}_FILE"):
            try:
                entries[key] = Entry(read_secret(Path(path)), f"file {path}")
            except (OSError, ValueError) as error:
                raise RabbitmqFileError(f"{variable}_FILE", "environment", str(error)) from None
    port, host = variables.get("RABBITMQ_NODE_PORT", ""), variables.get("RABBITMQ_NODE_IP_ADDRESS")
    # Kubernetes sets this variable to a URL if there is a Service named rabbitmq-node.
    if (port.isdecimal() or host) and "listeners.tcp" not in from_files:
        address = f"{host or ''}:{port if port.isdecimal() else 5672}"
        entries["listeners.tcp.default"] = Entry(address, "environment RABBITMQ_NODE_PORT")
    return entries


def _wildcards() -> tuple[str, ...]:
    return (ALL_IPV4, "::") if socket.has_dualstack_ipv6() else (ALL_IPV4,)
