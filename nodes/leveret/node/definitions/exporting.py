"""The catalog as definitions in RabbitMQ's format: what it has, but for exclusive queues.

What every virtual host has by its nature is not in it: the predeclared exchanges, and the bindings
of the default one.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import asdict

from leveret.actors import paced
from leveret.broker.announcements.news import EVENT_EXCHANGE
from leveret.broker.passwords import export_password_hash
from leveret.catalog.model import PREDECLARED_NAMES, Binding, Model, User, VirtualHost

from .contents import OF_ONE_VHOST
from .global_parameters import exported_global_parameters
from .limits import limits_of_user, limits_of_vhost
from .plain_tables import exported_table
from .policies import exported_policies

_NAME: Final = attrgetter("name")


async def exported(model: Model, *, rabbitmq_version: str, version: str) -> dict[str, Any]:
    """Return the definitions, each list by name.

    They show the catalog at the time of the call, although long lists are built in slices.

    rabbitmq_version: the one whose format it is. version: ours.
    """
    vhosts = sorted(vhost.name for vhost in model.vhosts())
    exchanges = [one for vhost in vhosts for one in sorted(model.exchanges(vhost), key=_NAME)]
    queues = [one for vhost in vhosts for one in sorted(model.queues(vhost), key=_NAME)]
    bindings = list(model.bindings())
    exclusive = {(queue.vhost, queue.name) for queue in queues if queue.exclusive}
    return {
        "rabbit_version": rabbitmq_version,
        "rabbitmq_version": rabbitmq_version,
        "product_name": "Leveret",
        "product_version": version,
        "vhosts": [_vhost(vhost) for vhost in sorted(model.vhosts(), key=lambda vhost: vhost.name)],
        "users": exported_users(model),
        "permissions": [
            asdict(p) for p in sorted(model.permissions(), key=lambda p: (p.vhost, p.user))
        ],
        "topic_permissions": [
            asdict(p)
            for p in sorted(model.topic_permissions(), key=lambda p: (p.vhost, p.user, p.exchange))
        ],
        **exported_policies(model),
        "global_parameters": exported_global_parameters(model),
        "exchanges": [
            {
                "name": exchange.name,
                "vhost": exchange.vhost,
                "type": exchange.type,
                "durable": exchange.durable,
                "auto_delete": exchange.auto_delete,
                "internal": exchange.internal,
                "arguments": exported_table(exchange.arguments),
            }
            async for exchange in paced(exchanges)
            if exchange.name not in PREDECLARED_NAMES and exchange.name != EVENT_EXCHANGE
        ],
        "queues": [
            {
                "name": queue.name,
                "vhost": queue.vhost,
                "durable": queue.durable,
                "auto_delete": queue.auto_delete,
                "arguments": (arguments := exported_table(queue.arguments)),
                "type": arguments.get("x-queue-type", "classic"),
            }
            async for queue in paced(queues)
            if not queue.exclusive
        ],
        "bindings": [
            {
                "source": b.source,
                "vhost": b.vhost,
                "destination": b.destination,
                "destination_type": b.kind,
                "routing_key": b.routing_key,
                "arguments": exported_table(b.arguments),
            }
            async for b in paced(await _sorted(bindings))
            if b.kind == "exchange" or (b.vhost, b.destination) not in exclusive
        ],
    }


async def _sorted(bindings: list[Binding]) -> Iterator[Binding]:
    # Strings are compared several times as fast as tuples, and the sorting is a single step.
    keys = [
        f"{one.vhost}\0{one.source}\0{one.destination}\0{one.routing_key}"
        async for one in paced(bindings)
    ]
    return map(bindings.__getitem__, sorted(range(len(keys)), key=keys.__getitem__))


def exported_users(model: Model) -> list[dict[str, object]]:
    """Return the users, by name."""
    return [_user(user) for user in sorted(model.users(), key=lambda user: user.name)]


async def exported_of(
    model: Model, vhost: str, *, rabbitmq_version: str, version: str
) -> dict[str, object]:
    """Return what is declared in one virtual host, without its name: it may go into another."""
    whole = await exported(model, rabbitmq_version=rabbitmq_version, version=version)
    return {
        **{about: text for about, text in whole.items() if not isinstance(text, list)},
        **{
            part: [
                {key: value for key, value in one.items() if key != "vhost"}
                async for one in paced(whole[part])
                if one["vhost"] == vhost
            ]
            for part in OF_ONE_VHOST
        },
    }


def _vhost(vhost: VirtualHost) -> dict[str, object]:
    metadata: dict[str, object] = {"description": vhost.description, "tags": list(vhost.tags)}
    if vhost.default_queue_type:
        metadata["default_queue_type"] = vhost.default_queue_type
    if vhost.is_protected:
        metadata["protected_from_deletion"] = True
    return {
        "name": vhost.name,
        "metadata": metadata,
        "limits": [list(pair) for pair in limits_of_vhost(vhost).items()],
    }


def _user(user: User) -> dict[str, object]:
    algorithm, encoded = ("rabbit_password_hashing_sha256", "")
    if user.password is not None:
        algorithm, encoded = export_password_hash(user.password)
    return {
        "name": user.name,
        "password_hash": encoded,
        "hashing_algorithm": algorithm,
        "tags": list(user.tags),
        "limits": limits_of_user(user),
    }
