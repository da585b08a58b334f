"""Definitions in RabbitMQ's format: what a file says is to be there.

`leveret ctl import_definitions` reads such a file, and each start the one that `node.definitions`
names, before clients are served.  Both merge it into the catalog: what is there stays, users,
permissions and policies that the file names are created or replaced, the rest is created if it is
missing.
The catalog is replicated, so one node of a cluster needs the file.

    {"vhosts": [{"name": "orders"}],
     "users": [{"name": "ada", "password": "…", "tags": "administrator"}],
     "permissions": [{"user": "ada", "vhost": "orders",
                      "configure": ".*", "write": ".*", "read": ".*"}],
     "policies": [{"name": "short", "vhost": "orders", "pattern": "^till",
                   "definition": {"max-length": 1000}, "apply-to": "queues", "priority": 0}],
     "exchanges": [{"name": "sales", "vhost": "orders", "type": "topic"}],
     "queues": [{"name": "till", "vhost": "orders", "arguments": {"x-message-ttl": 60000}}],
     "bindings": [{"source": "sales", "vhost": "orders", "destination": "till",
                   "destination_type": "queue", "routing_key": "#"}]}

Instead of `password`, a user may have `password_hash` and `hashing_algorithm` as RabbitMQ exports
them.  What the file has beyond that is named and left out.  `definition_files` reads it.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, Literal, NamedTuple, Protocol, cast

import msgspec

from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import Value, encode_table
from leveret.broker.access import check_pattern
from leveret.broker.arguments import QUEUE_TYPES, check_exchange, check_queue
from leveret.broker.passwords import hash_password, hasher_for, import_password_hash, is_known_hash
from leveret.broker.routing.exchange_types import DELAYED, EXCHANGE_TYPES
from leveret.broker.routing.headers import check_arguments as check_header_arguments
from leveret.catalog.commands import (
    AddVirtualHost,
    AnyCommand,
    Bind,
    DeclareExchange,
    DeclareQueue,
    PutUser,
    SetParameter,
    SetPermission,
    SetTopicPermission,
    UpdateVirtualHost,
)
from leveret.catalog.model import PasswordHash

from .global_parameters import COMPONENT as GLOBAL
from .global_parameters import OF_THE_CLUSTER, written
from .limits import limit_of, with_limits
from .plain_tables import imported_table
from .policies import ParameterDefinition, PolicyDefinition

Limits = dict[str, int] | list[tuple[str, int]]
"""Numbers by the names of limits; RabbitMQ writes both forms."""

OF_ONE_VHOST: Final = ("parameters", "policies", "exchanges", "queues", "bindings")
"""Parts of a file of one virtual host, which does not name it."""

NAMED_MAX: Final = 100
"""What is left out or refused beyond that is counted."""


class DefinitionsError(Exception):
    """The definitions cannot be used; the text says why."""


class Start(NamedTuple):
    """The start of a node at which queues come to live that are not replicated."""

    node: int
    boot: int
    hash_password: Callable[[bytes, bytes], PasswordHash] = hash_password
    """How the node stores new passwords."""
    vhost: str = "/"
    """Where global parameters are kept."""


class Metadata(msgspec.Struct):
    """What is told of a virtual host; RabbitMQ writes no tags as ""."""

    description: str = ""
    tags: str | list[str] = ""
    default_queue_type: str | None = None
    protected_from_deletion: bool = False


class VirtualHostDefinition(msgspec.Struct, omit_defaults=True):
    """A virtual host to be there; what is None stays as it is, or is none."""

    name: str
    metadata: Metadata | None = None
    limits: Limits | None = None

    @property
    def title(self) -> str:
        return f"virtual host {self.name!r}"

    def command(self, _: Start) -> AddVirtualHost:
        return AddVirtualHost(self.name)

    @property
    def properties(self) -> Iterator[VirtualHostProperties]:
        if self.metadata is not None or self.limits is not None:
            yield VirtualHostProperties(self)


class VirtualHostProperties:
    """What a virtual host is to be like, once it is there."""

    def __init__(self, vhost: VirtualHostDefinition) -> None:
        self._vhost = vhost
        self.title = f"properties of {vhost.title}"

    def command(self, _: Start) -> UpdateVirtualHost:
        metadata, limits = self._vhost.metadata, self._vhost.limits
        command = UpdateVirtualHost(self._vhost.name)
        if metadata is not None:
            command = msgspec.structs.replace(
                command,
                description=metadata.description,
                tags=tag_names(metadata.tags),
                # "undefined" is how some releases say that there is none.
                default_queue_type=(
                    metadata.default_queue_type
                    if metadata.default_queue_type in QUEUE_TYPES
                    else ""
                ),
                is_protected=metadata.protected_from_deletion,
            )
        if limits is not None:
            command = with_limits(command, dict(limits))
        return command


class UserDefinition(msgspec.Struct, omit_defaults=True):
    """A user to be there; without a password nobody can log in as it.

    One whose hash nobody here can compare with is created without; if it is there, it stays.
    """

    name: str
    password: str | None = None
    password_hash: str | None = None
    hashing_algorithm: str | None = None
    tags: str | list[str] = ""
    limits: Limits = {}

    @property
    def title(self) -> str:
        return f"user {self.name!r}"

    def command(self, start: Start) -> PutUser:
        limits = dict(self.limits)
        return PutUser(
            self.name,
            self.record(start),
            tag_names(self.tags),
            "all" if self.has_known_hash else "new",
            limit_of(limits.get("max-connections")),
            limit_of(limits.get("max-channels")),
        )

    @property
    def has_known_hash(self) -> bool:
        return bool(self.password or not self.password_hash) or is_known_hash(
            self.hashing_algorithm, str(self.password_hash)
        )

    def record(self, start: Start) -> PasswordHash | None:
        """Return the password as the catalog keeps it; hashing takes some 50 ms.

        Raises:
            ValueError: the hash is neither one of RabbitMQ's nor one of ours.
        """
        if self.password:
            hasher = hasher_for(tag_names(self.tags), start.hash_password)
            return hasher(self.password.encode(), secrets.token_bytes(16))
        if self.password_hash and self.has_known_hash:
            return import_password_hash(self.hashing_algorithm, self.password_hash)
        return None


class PermissionDefinition(msgspec.Struct):
    """A user's permission in a virtual host: three regular expressions over names."""

    user: str
    vhost: str
    configure: str
    write: str
    read: str

    @property
    def title(self) -> str:
        return f"permission of {self.user!r} in {self.vhost!r}"

    def command(self, _: Start) -> SetPermission:
        for pattern in (self.configure, self.write, self.read):
            check_pattern(pattern)
        return SetPermission(self.user, self.vhost, self.configure, self.write, self.read)


class TopicPermissionDefinition(msgspec.Struct):
    """Which routing keys a user may use with a topic exchange: two regular expressions."""

    user: str
    vhost: str
    exchange: str
    write: str
    read: str

    @property
    def title(self) -> str:
        return f"topic permission of {self.user!r} for {self.exchange!r} in {self.vhost!r}"

    def command(self, _: Start) -> SetTopicPermission:
        for pattern in (self.write, self.read):
            check_pattern(pattern)
        return SetTopicPermission(self.user, self.vhost, self.exchange, self.write, self.read)


class ExchangeDefinition(msgspec.Struct):
    """An exchange to be there."""

    name: str
    vhost: str
    type: str
    durable: bool = True
    auto_delete: bool = False
    internal: bool = False
    arguments: dict[str, Any] = {}

    @property
    def title(self) -> str:
        return f"exchange {self.name!r} in {self.vhost!r}"

    @property
    def is_supported(self) -> bool:
        return self.type in EXCHANGE_TYPES or self.type == DELAYED

    def command(self, _: Start) -> DeclareExchange:
        if not self.name:
            raise ValueError("the name is missing")
        check_exchange(self.type, self.arguments)
        return DeclareExchange(
            self.vhost,
            self.name,
            self.type,
            self.durable,
            self.auto_delete,
            self.internal,
            _encoded(self.arguments),
        )


class QueueDefinition(msgspec.Struct):
    """A queue to be there.

    As in RabbitMQ only the argument `x-queue-type` makes a queue of another type than classic; its
    clients' declarations would not be the same otherwise.
    """

    name: str
    vhost: str
    durable: bool = True
    auto_delete: bool = False
    arguments: dict[str, Any] = {}
    type: str = "classic"

    @property
    def title(self) -> str:
        return f"queue {self.name!r} in {self.vhost!r}"

    @property
    def real_type(self) -> object:
        return self.arguments.get("x-queue-type", self.type)

    @property
    def is_supported(self) -> bool:
        return self.real_type in QUEUE_TYPES

    @property
    def is_typed_in_vain(self) -> bool:
        return self.type != "classic" and "x-queue-type" not in self.arguments

    def command(self, start: Start) -> DeclareQueue:
        if not self.name:
            raise ValueError("the name is missing")
        check_queue(
            self.arguments, name=self.name, vhost=self.vhost, durable=self.durable, exclusive=False
        )
        return DeclareQueue(
            self.vhost,
            self.name,
            self.durable,
            False,  # exclusive to a connection is no queue of a file
            self.auto_delete,
            _encoded(self.arguments),
            start.node,
            start.boot,
            0,
        )


class BindingDefinition(msgspec.Struct):
    """A binding to be there."""

    source: str
    vhost: str
    destination: str
    destination_type: Literal["queue", "exchange"]
    routing_key: str = ""
    arguments: dict[str, Any] = {}

    @property
    def title(self) -> str:
        return f"binding of {self.destination!r} to {self.source!r} in {self.vhost!r}"

    def command(self, _: Start) -> Bind:
        check_header_arguments(self.arguments)
        return Bind(
            self.vhost,
            self.source,
            self.destination_type,
            self.destination,
            self.routing_key,
            _encoded(dict(sorted(self.arguments.items()))),
        )


class GlobalParameterDefinition(msgspec.Struct):
    """A global parameter to be there."""

    name: str
    value: Any

    @property
    def title(self) -> str:
        return f"global parameter {self.name!r}"

    def command(self, start: Start) -> SetParameter:
        return SetParameter(start.vhost, GLOBAL, self.name, written(self.value))


class Definition(Protocol):
    """Something that is to be there."""

    @property
    def title(self) -> str: ...

    def command(self, start: Start, /) -> AnyCommand: ...


class Definitions(msgspec.Struct, omit_defaults=True):
    """The parts of a file of definitions that are taken over."""

    vhosts: list[VirtualHostDefinition] = []
    users: list[UserDefinition] = []
    permissions: list[PermissionDefinition] = []
    topic_permissions: list[TopicPermissionDefinition] = []
    policies: list[PolicyDefinition] = []
    parameters: list[ParameterDefinition] = []
    exchanges: list[ExchangeDefinition] = []
    queues: list[QueueDefinition] = []
    bindings: list[BindingDefinition] = []
    global_parameters: list[GlobalParameterDefinition] = []

    def __iter__(self) -> Iterator[Definition]:
        """Give all definitions in the order in which they need each other."""
        yield from self.vhosts
        yield from (one for vhost in self.vhosts for one in vhost.properties)
        for part in self.__struct_fields__[1:]:
            yield from getattr(self, part)

    def commands(self, start: Start) -> Sequence[AnyCommand]:
        """Return what makes the catalog so, in the order of the definitions; hashes passwords.

        Raises:
            DefinitionsError: something cannot be used; the text names it.
        """
        return [command_of(definition, start) for definition in self]

    def supported(self) -> tuple[Definitions, list[str]]:
        """Return what this version can make, and in words what it leaves out."""
        exchanges = [exchange for exchange in self.exchanges if exchange.is_supported]
        queues = [queue for queue in self.queues if queue.is_supported]
        gone = {("exchange", x.vhost, x.name) for x in self.exchanges if not x.is_supported}
        gone |= {("queue", q.vhost, q.name) for q in self.queues if not q.is_supported}
        bindings = [
            b
            for b in self.bindings
            if ("exchange", b.vhost, b.source) not in gone
            and (b.destination_type, b.vhost, b.destination) not in gone
        ]
        left_out = [f"{x.title}, of type {x.type!r}" for x in self.exchanges if not x.is_supported]
        left_out += [
            f"{q.title}, of type {q.real_type!r}" for q in self.queues if not q.is_supported
        ]
        if len(bindings) < len(self.bindings):
            left_out.append(f"{len(self.bindings) - len(bindings)} bindings of these")
        parameters = [parameter for parameter in self.parameters if parameter.is_supported]
        left_out += [one.title for one in self.parameters if not one.is_supported]
        left_out += [
            f"type {q.type!r} of {q.title}, which has no argument x-queue-type"
            for q in queues
            if q.is_typed_in_vain
        ]
        left_out += [
            f"password of {user.title}, because its hash has an unknown format"
            for user in self.users
            if not user.has_known_hash
        ]
        left_out += [
            f"effect of {', '.join(one.without_effect)} in {one.title}"
            for one in chain[PolicyDefinition | ParameterDefinition](self.policies, parameters)
            if one.without_effect
        ]
        kept = msgspec.structs.replace(
            self,
            parameters=parameters,
            exchanges=exchanges,
            queues=queues,
            bindings=bindings,
            global_parameters=[x for x in self.global_parameters if x.name not in OF_THE_CLUSTER],
        )
        return kept, left_out


def named(texts: Sequence[str]) -> Sequence[str]:
    """Return as many of the texts as somebody reads, and how many more there are."""
    if len(texts) <= NAMED_MAX:
        return texts
    return [*texts[:NAMED_MAX], f"{len(texts) - NAMED_MAX} more"]


def tag_names(tags: str | list[str]) -> tuple[str, ...]:
    """Return tags; RabbitMQ writes them with commas, or as a list."""
    if isinstance(tags, str):
        return tuple(tag.strip() for tag in tags.split(",") if tag.strip())
    return tuple(tags)


def command_of(definition: Definition, start: Start) -> AnyCommand:
    """Return what makes the catalog so; hashes a password.

    Raises:
        DefinitionsError: it cannot be used; the text names it.
    """
    try:
        return definition.command(start)
    except AmqpError as error:
        reason = error.reply_text.partition(" - ")[2] or error.reply_text
    except (ValueError, TypeError) as error:
        reason = str(error)
    raise DefinitionsError(f"{definition.title}: {reason}")


def _encoded(arguments: Mapping[str, object]) -> bytes:
    return encode_table(cast("Mapping[str, Value]", imported_table(arguments)))
