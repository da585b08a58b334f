"""Turns what ended a node into a text that says what to do, and an exit code."""

from __future__ import annotations

import errno
import logging
import ssl
from collections.abc import Iterator
from typing import cast

from leveret.catalog.catalog import ChangeRefused
from leveret.cli.exits import BadConfiguration, DataUnusable, Failure, InternalFailure, PortUnusable
from leveret.cli.local.free_ports import free_address, trouble_with
from leveret.node.configuration.sections import NodeConfig
from leveret.node.definitions.contents import DefinitionsError
from leveret.node.members.membership import MembershipError
from leveret.node.repair.folder import DataLost
from leveret.storage.errors import (
    CorruptJournal,
    CorruptSnapshot,
    DamagedEntry,
    FolderInUse,
    NewerFormat,
    SyncFailed,
)
from leveret.transport.errors import TransportError
from leveret.transport.identity import Address

log = logging.getLogger("leveret.node")

_PORT_ERRORS = {
    errno.EADDRINUSE: (
        "address already in use: {0}. Perhaps another node or RabbitMQ is running: stop it, or {1}"
    ),
    errno.EADDRNOTAVAIL: "this machine does not have the address {0}; {1}",
    errno.EACCES: "not allowed to listen on {0}, because ports below 1024 need privileges; {1}",
}


def failure_of(error: BaseException, config: NodeConfig) -> Failure:
    """Return why a node ended, from an error or a group of errors; logs what is unexpected."""
    for leaf in _leaves(error):
        found = _known(leaf, config)
        if found is not None:
            return found
    log.critical(
        "the node crashed because of an error in Leveret; please report the stack trace",
        exc_info=error,
    )
    return InternalFailure(
        "the node crashed because of an error in Leveret. Confirmed messages are safe on disk. "
        "Start the node again, and please report the stack trace in the log above"
    )


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for part in error.exceptions:
            yield from _leaves(part)
    else:
        yield error


def _known(error: BaseException, config: NodeConfig) -> Failure | None:
    """Return the failure that an operator can do something about, or None."""
    system = error if isinstance(error, OSError) else error.__cause__
    if isinstance(system, OSError) and system.errno in _PORT_ERRORS:
        text = unusable_port(config)
        if text is not None:
            return PortUnusable(text)
    if isinstance(error, FolderInUse):
        return DataUnusable(f"{error}; choose another folder with --data-dir")
    if isinstance(error, DataLost):
        return DataUnusable(
            f"the data in {config.node.data_dir} is damaged: {error}. To see what is lost and go on"
            f" without it, run `leveret ctl repair --data-dir {config.node.data_dir}`"
        )
    if isinstance(error, CorruptJournal | CorruptSnapshot | DamagedEntry):
        return DataUnusable(
            f"the data in {config.node.data_dir} is damaged: {error}. Start the node again:"
            " it repairs what it can. If this error remains, restore a back-up"
        )
    if isinstance(error, NewerFormat):
        return DataUnusable(
            f"the data in {config.node.data_dir} is from a newer version of Leveret: {error}."
            " Install the newer version; nothing was changed"
        )
    if isinstance(error, SyncFailed):
        return DataUnusable(
            f"the disk of {config.node.data_dir} failed: {error}. Check the disk, then start again"
        )
    if isinstance(error, ssl.SSLError):
        return BadConfiguration(
            f"the TLS files cannot be used together: {error}; check amqp.tls_certificate, "
            "amqp.tls_key and amqp.tls_ca"
        )
    if isinstance(error, OSError) and _is_inside(error, config):
        return DataUnusable(
            f"{error.filename}: {error.strerror}; correct the permissions of the data folder, or"
            " choose another one with --data-dir"
        )
    if isinstance(error, TransportError | MembershipError):
        return BadConfiguration(str(error))
    if isinstance(error, DefinitionsError):
        return BadConfiguration(f"node.definitions: {error}; correct the file")
    if isinstance(error, ChangeRefused):
        return BadConfiguration(
            f"node.definitions: {error}; a permission needs an existing user and virtual host,"
            " and a binding needs an exchange and a queue"
        )
    return None


def _is_inside(error: OSError, config: NodeConfig) -> bool:
    return str(error.filename or "").startswith(str(config.node.data_dir))


def unusable_port(config: NodeConfig, *, is_shared: bool | None = None) -> str | None:
    """Return which of our addresses cannot be had, found by trying each; None if all can.

    is_shared: whether other processes of this node may have those for clients; None: as the
        configuration says.
    """
    if is_shared is None:
        is_shared = config.node.processes > 1
    remedies = [(address, "") for address in config.amqp.listen]
    remedies += [(address, "change amqp.tls_listen") for address in config.amqp.tls_listen]
    for section in ("mqtt", "stomp", "stream"):
        for name in (f"{section}.listen", f"{section}.tls_listen"):
            addresses = cast("tuple[Address, ...]", config.value(name))
            remedies += [(address, f"change {name}") for address in addresses]
    for_clients = len(remedies) if is_shared else 0
    if len(config.node.cluster) > 1:
        remedies.append((config.peers.listen, "change --peer-listen and --cluster"))
    elif config.origin("peers.listen") != "default" or config.node.join is not None:
        remedies.append((config.peers.listen, "change --peer-listen"))
    for place, (address, remedy) in enumerate(remedies):
        number = trouble_with(address, is_shared=place < for_clients)
        if number in _PORT_ERRORS:
            way_out = remedy or f"try --listen {free_address(address)}"
            return _PORT_ERRORS[number].format(address, way_out)
    return None
