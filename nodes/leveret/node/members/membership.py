"""Which node of which cluster a data folder is: its file `member`, and how it comes to be.

A folder becomes a member once: as a node alone, as one of fixed members, or by joining. After that
the file decides and the configuration may only agree; what it says of addresses is followed, as
machines move. The incarnation is the folder's life (see `transport.Identity`).

The composition root calls `become_member`, `settled` and `provide_credentials`, in this order and
before anything else is written, and `keep_members` whenever the catalog's nodes change.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import msgspec
import trio
from xxhash import xxh3_64_hexdigest

from leveret.node.configuration.sections import NodeConfig, PeersSection
from leveret.node.configuration.units import parse_address
from leveret.storage import CorruptJournal, Disk, SyncFailed
from leveret.transport import (
    Address,
    CertificateAuthority,
    ClusterCredentials,
    NodeId,
    NotReached,
    TlsFiles,
    found_cluster,
    join,
)
from leveret.transport.listener import is_loopback, is_wildcard
from leveret.transport.security import is_cluster_id

log = logging.getLogger(__name__)

MEMBER_FILE: Final = "member"
COPY_FILE: Final = "member.copy"
"""The same again, since no other node could repair it."""
BOOT_FILE: Final = "boot"
"""The number of the last start."""
CREDENTIALS_FOLDER: Final = "tls"
"""Below the data folder; holds the token too."""
JOIN_PATIENCE_S: Final = 60.0
"""How long a newcomer dials a member that does not answer; then the start fails."""
ADMITTED_S: Final = 240.0
"""Until then a member that began to admit the newcomer, and went away, gives it as long again."""
JOIN_RETRY_S: Final = 1.0
RENEW_BEFORE: Final = timedelta(days=275)
"""A node's own certificate (of 825 days) is made anew at a start in its last third."""


class MembershipError(Exception):
    """The data folder and the configuration do not agree; the text says what to change."""


@dataclass(frozen=True, kw_only=True)
class Membership:
    """What a data folder is."""

    cluster: str
    node: NodeId
    name: str
    incarnation: int
    is_founder: bool
    """It may begin a cluster that does not exist yet: it was started alone, or is the lowest of
    the fixed members. A node that joined never does."""
    listen: Address | None
    """Where it takes links of other nodes; None for a node alone that takes none."""
    members: Mapping[NodeId, Address]
    """All members as last known, this node too, and where the others reach them."""
    is_founding: bool = False
    """It has begun the cluster, and may have ended before all of that was on disk."""
    restored: int = 0
    """When the cluster began anew from a back-up (see `transport.Identity`)."""


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=False):
    """The file as it is on disk. While a join is under way `node` is 0 and `members` empty.

    is_copy: it is that of a back-up, with which no node was started yet.
    checksum: of the file with this field empty; older versions write none.
    """

    cluster: str
    node: Annotated[int, msgspec.Meta(ge=0, lt=65536)]
    name: str
    incarnation: Annotated[int, msgspec.Meta(ge=1)]
    is_founder: bool
    listen: str | None
    members: dict[int, str]
    is_founding: bool = False
    restored: int = 0
    is_copy: bool = False
    checksum: str = ""


async def become_member(
    config: NodeConfig,
    disk: Disk,
    *,
    software: str,
    newest_format: int,
    now_ms: int,
    random_bytes: Callable[[int], bytes],
) -> Membership:
    """Return what the data folder is, and make it that if it is new; joins if that is asked.

    software, newest_format: of the program, for the cluster that is joined (see `Identity`).
    now_ms: milliseconds since 1970; a new folder's incarnation.

    Raises:
        MembershipError: configuration and folder do not agree, or what joining needs is missing.
        NotReached: the member to join by did not answer for a minute.
        Refused: the cluster does not take this node.
        StorageError, OSError: the folder cannot be used.
    """
    found = _read(disk)
    if found is not None and found.node:
        kept = _membership(found)
        if config.node.join is not None:
            log.info(
                "this node is already a member of the cluster, so it does not join again",
                extra={"node": kept.node, "of": kept.cluster},
            )
        member = _followed(config, kept)
        if found.is_copy:
            # Now, and not when it was made: a back-up may be restored more than once.
            began_ms = max(now_ms, kept.incarnation + 1)
            member = dataclasses.replace(member, incarnation=began_ms, restored=began_ms)
        if member != kept:
            await _write(disk, _file(member))
        else:
            await _restore_both(disk, found)
        return member
    incarnation = found.incarnation if found is not None else max(now_ms, 1)
    if config.node.join is None:
        member = _first(config, incarnation)
        await _write(disk, _file(member))
        return member
    if disk.list("segments"):
        raise MembershipError(
            f"the data folder {config.node.data_dir} already contains data. A node can join a "
            "cluster only with an empty folder; choose one with --data-dir"
        )
    if found is None:
        # Kept before it is said: whoever asks again with the same incarnation gets the same number.
        await _write(disk, _File("", 0, "", incarnation, is_founder=False, listen=None, members={}))
    member = await _join(
        config, config.node.join, incarnation, software, newest_format, random_bytes
    )
    await _write(disk, _file(member))
    return member


def read_membership(disk: Disk) -> Membership | None:
    """Return what the folder is; None if it is not a member yet.

    Raises:
        CorruptJournal: the file is damaged.
    """
    found = _read(disk)
    return _membership(found) if found is not None and found.node else None


def membership_in(folder: Path) -> Membership | None:
    """Return the same of a data folder that another process may hold.

    Raises:
        CorruptJournal: the file is damaged.
        OSError: it cannot be read.
    """
    found = _either(lambda name: (folder / name).read_bytes())
    return _membership(found) if found is not None and found.node else None


async def keep_members(
    disk: Disk, member: Membership, members: Mapping[NodeId, Address]
) -> Membership:
    """Remember `members` for the next start, which needs them to find the others.

    Returns the membership as it is now; nothing is written if it is the same. Without this node
    among them nothing changes: a node that was removed keeps what it knew.

    Raises:
        SyncFailed: fatal.
    """
    if member.node not in members or members == member.members:
        return member
    changed = dataclasses.replace(member, members=dict(members))
    await _write(disk, _file(changed))
    return changed


async def renew_incarnation(disk: Disk, member: Membership, *, now_ms: int) -> Membership:
    """Begin a new life of the folder, whose data are gone or damaged; return the membership.

    Raises:
        SyncFailed: fatal.
    """
    renewed = dataclasses.replace(
        member, incarnation=max(member.incarnation + 1, now_ms), is_founding=False
    )
    await _write(disk, _file(renewed))
    return renewed


async def write_restored(
    disk: Disk, *, cluster: str, node: int, name: str, boot: int, now_ms: int
) -> None:
    """Make a folder with copied data that of a node alone, to which others may come later.

    boot: of the node's last start that the data know of. The next one must be later, on whatever
        machine it is.

    Raises:
        OSError, SyncFailed: the disk is full, or failed.
    """
    await disk.write_aside(BOOT_FILE, [b"%d" % boot])
    number, at = NodeId(node), PeersSection().listen
    member = Membership(
        cluster=cluster,
        node=number,
        name=name,
        incarnation=now_ms,
        is_founder=True,
        listen=None,
        members={number: at},
    )
    await _write(disk, msgspec.structs.replace(_file(member), is_copy=True))


async def set_founding(disk: Disk, member: Membership, *, is_founding: bool) -> Membership:
    """Note that the cluster is being begun, or has been; return the membership.

    Raises:
        SyncFailed: fatal.
    """
    changed = dataclasses.replace(member, is_founding=is_founding)
    await _write(disk, _file(changed), is_copied=False)
    return changed


def settled(config: NodeConfig, member: Membership) -> NodeConfig:
    """Return the configuration with number, names and address as the data folder has them."""
    host = config.node.host
    if not host and config.node.processes > 1:
        host = member.name  # of the first process, which the others are told
    node = dataclasses.replace(
        config.node, id=int(member.node), name=member.name, host=host, cluster_name=member.cluster
    )
    peers = config.peers
    if member.listen is not None:
        peers = dataclasses.replace(peers, listen=member.listen)
    origins = dict(config.origins)
    for name in ("node.id", "node.name", "node.cluster_name"):
        origins.setdefault(name, "data folder")
    return dataclasses.replace(config, node=node, peers=peers, origins=origins)


def provide_credentials(
    config: NodeConfig, member: Membership, *, now_ms: int, random_bytes: Callable[[int], bytes]
) -> ClusterCredentials:
    """Return this node's secrets: those of the configuration, else those of the data folder.

    A node that others may join and that has none makes them here: a token and, off loopback,
    authority and certificate. A certificate made so is made anew before it ends.

    Raises:
        TransportError: what is there cannot be used.
        OSError: what is made cannot be written.
    """
    folder = config.node.data_dir / CREDENTIALS_FOLDER
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    kept = ClusterCredentials.load(folder) if (folder / "cluster").exists() else None
    token = config.node.token or (kept.token if kept else b"")
    tls = _configured_tls(config) or (kept.tls if kept else None)
    is_alone = set(member.members) == {member.node}
    if member.listen is not None and is_alone and member.is_founder:
        needs_tls = tls is None and not is_local(member.listen.host)
        if needs_tls or not token:
            token = token or random_bytes(32)
            made = found_cluster(
                member.cluster, member.node, folder, needs_tls=needs_tls, token=token, now=now
            )
            tls = tls or made.tls
            log.info(
                "created the secrets for a new cluster",
                extra={"folder": str(folder), "tls": needs_tls},
            )
    if kept is not None and tls is not None and tls == kept.tls:
        _renew(member, tls, folder, now)
    # A node alone takes no links, so its secret is nobody's.
    return ClusterCredentials(member.cluster, token or random_bytes(32), tls)


def _configured_tls(config: NodeConfig) -> TlsFiles | None:
    peers = config.peers
    if peers.tls_ca and peers.tls_certificate and peers.tls_key:
        return TlsFiles(peers.tls_ca, peers.tls_certificate, peers.tls_key)
    return None


def _renew(member: Membership, tls: TlsFiles, folder: Path, now: datetime) -> None:
    """Make the node's certificate anew if it ends before long and this node can sign."""
    ends = tls.ends()
    if now < ends - RENEW_BEFORE:
        return
    if not tls.authority_key.exists():
        log.warning(
            "the node's certificate expires soon. To renew it, the node needs ca.key, the key of "
            "the cluster's certificate authority. Copy ca.key into the folder that contains "
            "ca.pem, and restart the node",
            extra={"ends": ends.isoformat(), "file": str(tls.certificate)},
        )
        return
    authority = CertificateAuthority.of_files(member.cluster, tls.authority, tls.authority_key)
    authority.issue(member.node, folder, now=now)
    log.info("renewed the node's certificate", extra={"ended": ends.isoformat()})


def _first(config: NodeConfig, incarnation: int) -> Membership:
    """Return what a new folder is that does not join.

    Raises:
        MembershipError: others could not reach it.
    """
    node, fixed = NodeId(config.node.id), {m.id: m.address for m in config.node.cluster}
    takes_links = bool(fixed) or _is_given(config, "peers.listen")
    listen = config.peers.listen if takes_links else None
    if listen is not None and not fixed and is_wildcard(listen.host):
        raise MembershipError(_no_address(listen))
    return Membership(
        cluster=config.node.cluster_name,
        node=node,
        name=config.node.name,
        incarnation=incarnation,
        is_founder=node == min(fixed, default=node),
        listen=listen,
        members=fixed or {node: config.peers.listen},
    )


def _followed(config: NodeConfig, kept: Membership) -> Membership:
    """Return what an old folder is with what the configuration says of names and addresses now.

    Raises:
        MembershipError: the configuration means another node or cluster.
    """
    for setting, given, ours in (
        ("node.id", config.node.id, kept.node),
        ("node.cluster_name", config.node.cluster_name, kept.cluster),
    ):
        if _is_given(config, setting) and given != ours:
            origin = config.origin(setting)
            raise MembershipError(
                f"the data folder {config.node.data_dir} was created with {setting} = {ours}, but "
                f"the setting is now {given} ({origin}). Correct the setting, or choose another "
                "--data-dir"
            )
    own = kept.members[kept.node]
    listen = kept.listen
    if _is_given(config, "peers.listen"):
        given_listen = config.peers.listen
        listen = given_listen if given_listen.port else given_listen._replace(port=own.port)
        if kept.is_founder and kept.listen is None and is_wildcard(listen.host):
            raise MembershipError(_no_address(listen))
        # All interfaces are nothing to tell others: there the former address stands.
        own = own._replace(port=listen.port) if is_wildcard(listen.host) else listen
    members = {**kept.members, kept.node: own}
    # The catalog knows who is a member; of where fixed members are, an operator may know better.
    members |= {m.id: m.address for m in config.node.cluster if m.id in kept.members}
    name = config.node.name if _is_given(config, "node.name") else kept.name
    return dataclasses.replace(kept, name=name, listen=listen, members=members)


async def _join(
    config: NodeConfig,
    at: Address,
    incarnation: int,
    software: str,
    newest_format: int,
    random_bytes: Callable[[int], bytes],
) -> Membership:
    """Join by the member at `at`; raises as `become_member`."""
    if not config.node.token:
        raise MembershipError(
            "to join, this node needs the cluster's token: set --token-file or --token. You can "
            "find the token in the data folder of any member, in the file "
            f"{CREDENTIALS_FOLDER}/token"
        )
    log.info("this node is joining a cluster", extra={"by": str(at)})
    told = ""
    began_s = trio.current_time()
    give_up_at = began_s + JOIN_PATIENCE_S
    while True:
        try:
            joined = await join(
                at,
                token=config.node.token,
                listen_on=config.peers.listen,
                incarnation=incarnation,
                software=software,
                newest_format=newest_format,
                folder=config.node.data_dir / CREDENTIALS_FOLDER,
                name=config.node.name if _is_given(config, "node.name") else "",
                cluster=config.node.cluster_name if _is_given(config, "node.cluster_name") else "",
                make_nonce=random_bytes,
            )
        except NotReached as error:
            if error.was_member:
                give_up_at = min(trio.current_time(), began_s + ADMITTED_S) + JOIN_PATIENCE_S
            if trio.current_time() > give_up_at:
                raise
            if str(error) != told:
                told = str(error)
                log.warning("could not join the cluster yet; trying again", extra={"reason": told})
            await trio.sleep(JOIN_RETRY_S)
        else:
            break
    log.info(
        "this node has joined the cluster", extra={"cluster": joined.cluster, "node": joined.node}
    )
    return Membership(
        cluster=joined.cluster,
        node=joined.node,
        name=joined.name,
        incarnation=incarnation,
        is_founder=False,
        listen=config.peers.listen._replace(port=joined.address.port),
        members=joined.members,
        restored=joined.restored,
    )


def _is_given(config: NodeConfig, name: str) -> bool:
    return config.origin(name) != "default"


def is_local(host: str) -> bool:
    """Return whether only this machine can reach a host."""
    try:
        return is_loopback(host)
    except ValueError:  # a name
        return host == "localhost"


def _no_address(listen: Address) -> str:
    return (
        f"peers.listen = {listen} is not an address that other nodes can connect to; set "
        "peers.listen to an address of this machine, such as 192.0.2.1:25672"
    )


def _read(disk: Disk) -> _File | None:
    return _either(partial(_content, disk))


def _content(disk: Disk, name: str) -> bytes:
    file = disk.read_file(name)
    try:
        return file.read(0, 1 << 20)
    finally:
        file.close()


def _either(read: Callable[[str], bytes]) -> _File | None:
    """Return the file, or else its copy; None if there is neither."""
    damage = None
    for name in (MEMBER_FILE, COPY_FILE):
        try:
            return _decoded(read(name))
        except FileNotFoundError:
            continue
        except (msgspec.DecodeError, ValueError) as error:
            damage = damage or CorruptJournal(name, 0, str(error))
    if damage is not None:
        raise damage
    return None


def _decoded(data: bytes) -> _File:
    found = msgspec.json.decode(data, type=_File)
    # By its bytes, so that it holds with fields that only a later version knows.
    unsealed = data.rstrip().replace(found.checksum.encode(), b"")
    if found.checksum and xxh3_64_hexdigest(unsealed) != found.checksum:
        raise ValueError("its checksum is wrong")
    if found.node:
        _membership(found)
    return found


def _encoded(file: _File) -> bytes:
    checksum = xxh3_64_hexdigest(msgspec.json.encode(msgspec.structs.replace(file, checksum="")))
    return msgspec.json.encode(msgspec.structs.replace(file, checksum=checksum)) + b"\n"


async def _write(disk: Disk, file: _File, *, is_copied: bool = True) -> None:
    try:
        await disk.write_aside(MEMBER_FILE, [_encoded(file)])
    except OSError as error:  # full, most likely
        raise SyncFailed(f"{MEMBER_FILE}: {error.strerror}") from error
    if is_copied:
        await _restore_both(disk, file)


async def _restore_both(disk: Disk, file: _File) -> None:
    """Write the file and its copy where they differ from `file`, if the disk has room."""
    data = _encoded(file)
    for name in (MEMBER_FILE, COPY_FILE):
        with suppress(FileNotFoundError):
            if _content(disk, name) == data:
                continue
        with suppress(OSError):
            await disk.write_aside(name, [data])


def _file(member: Membership) -> _File:
    written = {
        "listen": None if member.listen is None else str(member.listen),
        "members": {int(node): str(at) for node, at in sorted(member.members.items())},
    }
    return _File(**vars(member) | written)


def _membership(file: _File) -> Membership:
    """Return what a file of a member says.

    Raises:
        ValueError: an address or a name is malformed, or its node is not among the members.
    """
    if file.node not in file.members:
        raise ValueError("this node is missing from the saved list of cluster members")
    if not (is_cluster_id(file.cluster) and file.name):
        raise ValueError("the saved cluster name or node name is invalid")
    read = {
        "listen": None if file.listen is None else parse_address(file.listen),
        "members": {NodeId(node): parse_address(at) for node, at in file.members.items()},
    }
    fields = msgspec.structs.asdict(file) | read
    del fields["is_copy"], fields["checksum"]
    return Membership(**fields)
