"""`leveret ctl`: definitions, out to a file and in from one."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Any, Final

import click
import msgspec

from leveret.cli.ctl.target import Target, command_of, json_text, print_json
from leveret.cli.exits import BadConfiguration, NotDone
from leveret.management.operations.definitions import (
    Imported,
    export_definitions,
    import_definitions,
)
from leveret.node.definitions.contents import Definitions, DefinitionsError, Start, named
from leveret.node.definitions.files import batches, decode_definitions
from leveret.node.visible import visible

ONE_VHOST: Final = click.Option(
    ["-p", "--vhost"], metavar="VHOST", help="Only this virtual host; its name is not in the file."
)


@command_of(export_definitions, click.Argument(["file"]), ONE_VHOST, has_quiet=True)
def _export_definitions(target: Target, file: str, vhost: str | None) -> None:
    definitions = target.do(export_definitions, vhost=vhost)
    if file == "-":
        print_json(definitions)
        return
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "wb") as opened:
            opened.write(f"{json_text(definitions)}\n".encode())
    except OSError as error:
        raise BadConfiguration(f"the file {file} cannot be written: {error.strerror}") from None
    counts = {part: len(of_it) for part, of_it in definitions.items() if isinstance(of_it, list)}
    text = ", ".join(f"{count} {part}" for part, count in counts.items())
    target.say(counts, f"{file}: {text}")


@command_of(
    import_definitions,
    click.Argument(["file"], default="-"),
    ONE_VHOST,
    without=("definitions",),
    has_quiet=True,
)
def _import_definitions(target: Target, file: str, vhost: str | None) -> None:
    try:
        definitions, left_out = decode_definitions(_read(file), file, vhost=vhost)
        # The node hashes passwords; here they are only to be told apart from what is wrong.
        _without_passwords(definitions).commands(Start(node=1, boot=1))
    except DefinitionsError as error:
        raise BadConfiguration(f"{error}; nothing was changed") from None
    for what in named(left_out):
        target.warn(f"not supported: {visible(what)}")
    parts: Iterable[Any] = batches(definitions)  # the node makes definitions of them again
    told = [target.do(import_definitions, definitions=part) for part in parts]
    total = Imported(
        created=sum(one.created for one in told),
        changed=sum(one.changed for one in told),
        exists=sum(one.exists for one in told),
        refused=[refused for one in told for refused in one.refused],
    )
    target.say(total, f"{total.created} created, {total.changed} changed, {total.exists} unchanged")
    for refused in named(total.refused):
        target.warn(f"refused: {visible(refused)}")
    if total.refused:
        raise NotDone(
            f"{len(total.refused)} definitions were refused. Correct the file and import it "
            "again. A second import is safe, because it keeps the definitions that already exist"
        )


def _read(file: str) -> bytes:
    if file == "-":
        return sys.stdin.buffer.read()
    try:
        with open(file, "rb") as opened:  # noqa: PTH123 - as the shell gave it
            return opened.read()
    except OSError as error:
        raise BadConfiguration(f"the file {file} cannot be read: {error.strerror}") from None


def _without_passwords(definitions: Definitions) -> Definitions:
    users = [msgspec.structs.replace(user, password=None) for user in definitions.users]
    return msgspec.structs.replace(definitions, users=users)
