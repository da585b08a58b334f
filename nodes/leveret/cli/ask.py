"""Asks a running node over its control socket."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, Self, TypeVar

import trio

from leveret.cli.exits import DataUnusable, Failure, InternalFailure, NodeUnreachable, NotDone
from leveret.management.control_socket import short_path
from leveret.management.operations.controls import (
    ControlError,
    ErrorKind,
    decode_answer,
    encode_request,
)

R = TypeVar("R")

ANSWER_WITHIN_S: Final = 15.0
"""Longer than a node takes for any request."""
CHUNK_BYTES: Final = 256 * 1024
ANSWER_BYTES_MAX: Final = 64 * 1024 * 1024

_FAILURES: Final[dict[ErrorKind, type[Failure]]] = {
    "malformed": InternalFailure,
    "not_found": NotDone,
    "refused": NotDone,
    "unavailable": NotDone,
    "timeout": NotDone,
    "internal": InternalFailure,
}


class NodeSocket:
    """A connection to the control socket of the node with a data folder.

    An asynchronous context manager.

    Raises:
        OSError: on enter, nobody listens there, or the folder cannot be read.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._buffer = b""

    async def __aenter__(self) -> Self:
        self._socket = trio.socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            with short_path(self._folder) as path:
                await self._socket.connect(path)
        except BaseException:
            self._socket.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._socket.close()

    async def ask(self, do: str, kind: type[R], **arguments: object) -> R:
        """Have the node do something; return its answer.

        Raises:
            ControlError: it answered with an error.
            OSError: it is gone.
        """
        view = memoryview(encode_request(do, arguments) + b"\n")
        while view:
            view = view[await self._socket.send(view) :]
        buffer, looked = bytearray(self._buffer), 0
        while (end := buffer.find(b"\n", looked)) < 0:
            looked = len(buffer)
            chunk = await self._socket.recv(CHUNK_BYTES)
            if not chunk or len(buffer) > ANSWER_BYTES_MAX:
                raise ConnectionResetError("the node closed the connection")
            buffer += chunk
        line, self._buffer = bytes(buffer[:end]), bytes(buffer[end + 1 :])
        return decode_answer(line, kind)


@contextmanager
def in_words(folder: Path) -> Iterator[None]:
    """Have what goes wrong with the node of this data folder end the command with a text.

    Raises:
        Failure: it does not run, or did not do it; the text says what to do.
    """
    try:
        yield
    except ControlError as error:
        remedy = f"; {error.remedy}" if error.remedy else ""
        raise _FAILURES[error.kind](f"{error.text}{remedy}") from None
    except PermissionError:
        raise DataUnusable(
            f"you have no permission to read {folder}; run this command as the user who runs the "
            "node"
        ) from None
    except (FileNotFoundError, ConnectionRefusedError, NotADirectoryError):
        raise NodeUnreachable(
            f"no node is running with the data folder {folder}; to start it: leveret node "
            f"--data-dir {folder}"
        ) from None
    except (OSError, trio.TooSlowError) as error:
        raise NodeUnreachable(
            f"the node with the data folder {folder} did not answer "
            f"({str(error) or 'timed out'}); look at the node's log"
        ) from None


async def ask_node(folder: Path, do: str, kind: type[R], **arguments: object) -> R:
    """Ask the node with this data folder one thing; raises as `in_words`."""
    with in_words(folder), trio.fail_after(ANSWER_WITHIN_S):
        async with NodeSocket(folder) as node:
            return await node.ask(do, kind, **arguments)


def ask_once(folder: Path, do: str, kind: type[R], **arguments: object) -> R:
    """Do `ask_node` outside of trio; blocks."""
    return trio.run(partial(ask_node, folder, do, kind, **arguments))
