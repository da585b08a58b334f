"""What tools ask before they do anything: versions, features, and whether the node is well.

Health checks answer 200 with `{"status": "ok"}`, or 503 with a reason. RabbitMQ's plug-ins and
feature flags are part of what this broker is, or are not there at all.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from cryptography import x509
from starlette.responses import Response

from leveret.management.http.paging import Rows, Shown
from leveret.management.http.request import Call, answer_json, bad_request
from leveret.management.http.routing import route
from leveret.management.operations.cluster.node import AlarmSeen, alarms, health
from leveret.management.operations.numbers import is_whole_number
from leveret.management.operations.rights import check_tag

from .amqp import channel
from .nodes import addresses_of

OK: Final[Shown] = {"status": "ok"}
CHECKS: Final = "GET /api/health/checks"
DAYS: Final = {"days": 1, "weeks": 7, "months": 30, "years": 365}
DAY_MS: Final = 86_400_000
TEST_QUEUE: Final = "aliveness-test"
FEATURES: Final = {
    "quorum_queue": "Support queues of type `quorum`",
    "stream_queue": "Support queues of type `stream`",
    "virtual_host_metadata": "Virtual host metadata (description, tags, etc)",
    "user_limits": "Configure connection and channel limits for a user",
    "direct_exchange_routing_v2": "v2 direct exchange routing implementation",
}
"""Of RabbitMQ's flags those for what is here, in its words."""


@route("GET /api/cluster-name")
async def name_cluster(call: Call) -> Shown:
    """Show the name of the cluster."""
    return {"name": call.parts.cluster_name}


@route("GET /api/version", is_open=True)
async def show_version(call: Call) -> str:
    """Show the version of RabbitMQ that this API corresponds to. Needs no login."""
    return call.parts.config.amqp.server_version  # AMQP tells it without a login, too


@route("GET /api/feature-flags")
async def list_features(_: Call) -> object:
    """List feature flags. All are enabled."""
    common = {"doc_url": "", "stability": "required", "provided_by": "leveret"}
    return Rows(
        [
            {"name": name, "state": "enabled", "desc": text, **common}
            for name, text in sorted(FEATURES.items())
        ]
    )


@route("PUT /api/feature-flags/{name}/enable")
async def enable_feature(call: Call, name: str) -> None:
    """Has no effect, because all feature flags are already enabled."""
    check_tag(call.asker, "administrator")
    if name not in FEATURES:
        raise bad_request("unsupported")


@route("GET /api/extensions", "GET /api/deprecated-features", "GET /api/deprecated-features/used")
async def list_nothing(_: Call) -> object:
    """Return an empty list."""
    return Rows([])


@route("GET /api/shovels", "GET /api/federation-links")
async def list_no_links(call: Call) -> object:
    """Return an empty list."""
    check_tag(call.asker, "monitoring")
    return Rows([])


@route("GET /api/aliveness-test/{vhost}")
async def check_aliveness(call: Call, vhost: str) -> Shown:
    """Declare the queue `aliveness-test`, and send a message through it."""
    async with channel(call, vhost) as opened:
        await opened.declare_queue(TEST_QUEUE, durable=False)
        await opened.publish(b"test_message", TEST_QUEUE, mandatory=True)
        await opened.get(TEST_QUEUE, no_ack=True)
    return OK


@route(f"{CHECKS}/alarms")
async def check_alarms(call: Call) -> object:
    """Check that no node has an alarm."""
    return _alarms(await call.ask(alarms), "the cluster")


@route(f"{CHECKS}/local-alarms")
async def check_local_alarms(call: Call) -> object:
    """Check that this node has no alarm."""
    own = call.parts.identity.name
    raised = await call.ask(alarms)
    return _alarms([alarm for alarm in raised if alarm.node == own], "this node")


@route(f"{CHECKS}/is-in-service", f"{CHECKS}/ready-to-serve-clients", is_open=True)
async def check_service(call: Call) -> object:
    """Check that the node serves clients. This call is for load balancers, and needs no login."""
    told = await call.ask(health)
    if told.phase != "serving":
        return _failed(f"the node is {told.phase}")
    if told.is_disk_slow:
        return _failed("the node's disk hangs or is very slow")
    if not told.has_majority:
        return _failed("the node cannot reach a majority of the cluster's nodes")
    return OK


@route(f"{CHECKS}/below-node-connection-limit", is_open=True)
async def check_connections(call: Call) -> object:
    """Check that the node is below its connection limit. Needs no login."""
    told = await call.ask(health)
    if told.connections < told.connections_max:
        return OK
    return _failed("node connection limit is reached")


@route(f"{CHECKS}/node-is-quorum-critical")
async def check_quorum(call: Call) -> object:
    """Check that every queue would still have a majority of its replicas without this node."""
    critical = (await call.ask(health)).critical_groups
    if not critical:
        return OK
    return _failed(
        "There are queues that would lose their quorum if the target node is shut down",
        groups=critical,
    )


@route(f"{CHECKS}/port-listener/{{port}}")
async def check_port(call: Call, port: str) -> object:
    """Check that the node listens on a port."""
    if not is_whole_number(port):
        raise bad_request(f"{port[:40]!r} is not a port number")
    addresses = addresses_of(await call.ask(health))
    ports = [int(address.rpartition(":")[2]) for _, address in addresses]
    if int(port) in ports:
        return OK | {"port": int(port)}
    return _failed("No active listener", missing=int(port), ports=ports)


@route(f"{CHECKS}/protocol-listener/{{protocols}}")
async def check_protocols(call: Call, protocols: str) -> object:
    """Check that the node speaks these protocols, for example `amqp,mqtt`."""
    known = {protocol for protocol, _ in addresses_of(await call.ask(health))}
    wanted = {one.strip().lower() for one in protocols.split(",")}
    wanted = {{"amqp091": "amqp", "amqps": "amqp/ssl"}.get(one, one) for one in wanted}
    if wanted <= known:
        return OK
    missing = sorted(wanted - known)
    return _failed("No active listener", missing=missing, protocols=sorted(known))


@route(f"{CHECKS}/certificate-expiration/{{within}}/{{unit}}")
async def check_certificate(call: Call, within: str, unit: str) -> object:
    """Check that the node's TLS certificate won't expire within a period such as `1/months`."""
    days = DAYS.get(unit.lower())
    if days is None or not is_whole_number(within):
        raise bad_request(
            "the URL must end with a time span in the form /NUMBER/UNIT, such as /3/months. The "
            f"units are: {', '.join(DAYS)}"
        )
    path = call.parts.config.amqp.tls_certificate
    if path is None:
        return OK
    certificate = x509.load_pem_x509_certificate(await call.parts.in_thread(path.read_bytes))
    until = certificate.not_valid_after_utc
    left_ms = until.timestamp() * 1000 - call.parts.directory.now_ms()
    if left_ms > int(within) * days * DAY_MS:
        return OK
    expired = {"certfile_expires_on": until.isoformat(sep=" ", timespec="seconds")}
    return _failed("Certificates expiring", expired=[expired])


@route(
    "GET /api/healthchecks/node",
    "GET /api/healthchecks/node/{name}",
    f"{CHECKS}/virtual-hosts",
    f"{CHECKS}/reached-target-cluster-size",
    f"{CHECKS}/metadata-store/initialized",
    f"{CHECKS}/metadata-store/initialized/with-data",
)
async def check_by_asking(call: Call) -> Shown:
    """Check that the node answers."""
    await call.ask(alarms)
    return OK


def _alarms(alarms: Sequence[AlarmSeen], where: str) -> object:
    if not alarms:
        return OK
    raised = [{"node": alarm.node, "resource": alarm.reason} for alarm in alarms]
    return _failed(f"There are alarms in effect in {where}", alarms=raised)


def _failed(reason: str, **facts: object) -> Response:
    return answer_json({"status": "failed", "reason": reason, **facts}, 503)
