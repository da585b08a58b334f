"""The settings of the protocols that clients speak. `sections` has the others."""
# ruff: noqa: RUF009 - a `Kind` makes a dataclass field, typed as its default

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from leveret.transport.identity import Address

from .units import (
    ADDRESSES,
    BOOLEAN,
    CIPHERS,
    FILE,
    INTEGER,
    KIB,
    MECHANISMS,
    MIB,
    SECONDS,
    SIZE,
    TEXT,
    TLS_VERSIONS,
    WHOLE_SECONDS,
)

AMQP_PORT = 5672


@dataclass(frozen=True, kw_only=True)
class AmqpSection:
    """This section sets the AMQP ports, and the values that the node negotiates with clients."""

    listen: tuple[Address, ...] = ADDRESSES(
        (Address("127.0.0.1", AMQP_PORT),),
        "The node listens here for AMQP without TLS. `0.0.0.0:5672` means all IPv4 interfaces.",
    )
    tls_listen: tuple[Address, ...] = ADDRESSES(
        (), "The node listens here for AMQP with TLS. The usual port is 5671."
    )
    tls_certificate: Path | None = FILE(
        None, "This PEM file holds the certificate chain that the node presents to clients."
    )
    tls_key: Path | None = FILE(None, "This PEM file holds the key of `tls_certificate`.")
    tls_ca: Path | None = FILE(
        None, "This PEM file holds the certificate authorities that may sign client certificates."
    )
    tls_verify: str = TEXT(
        "none",
        "This setting says whether clients need a certificate. The node accepts a certificate only"
        " if it is signed by an authority from the file `tls_ca`.",
        choices=("none", "optional", "required"),
    )
    tls_crl: Path | None = FILE(
        None,
        "This PEM file holds revocation lists. The node refuses the client certificates on them."
        " Lists in the file `tls_ca` count, too. If you give any list, give a current one for"
        " every authority in a client's chain, or the node refuses that client.",
    )
    tls_versions: tuple[str, ...] = TLS_VERSIONS(
        ("1.2", "1.3"), "Clients can use these versions of TLS. This also applies to HTTPS."
    )
    tls_ciphers: str = CIPHERS(
        "",
        "Clients can use these ciphers with TLS 1.2. Write them in OpenSSL's format, such as"
        " `ECDHE+AESGCM`. TLS 1.3 always uses OpenSSL's ciphers for that version.",
        default_text="Python's list",
    )
    login_mechanisms: tuple[str, ...] = MECHANISMS(
        ("PLAIN", "AMQPLAIN", "EXTERNAL", "ANONYMOUS"),
        "Clients of all protocols can log in with these mechanisms. For MQTT and STOMP, a password"
        " counts as `PLAIN`, and a certificate as `EXTERNAL`. The management page and the HTTP"
        " API always use passwords. RabbitMQ calls this setting `auth_mechanisms`.",
    )
    tls_login_from: str = TEXT(
        "distinguished_name",
        "The node reads the user name from this part of a client's certificate. This setting"
        " applies to clients that log in with the mechanism EXTERNAL. EXTERNAL is available if"
        " `tls_verify` is `optional` or `required`. RabbitMQ calls this setting"
        " `ssl_cert_login_from`.",
        choices=("distinguished_name", "common_name", "subject_alternative_name"),
    )
    tls_login_san_type: str = TEXT(
        "dns",
        "If `tls_login_from` is `subject_alternative_name`, this setting chooses which type of name"
        " in the certificate becomes the user name.",
        choices=("dns", "email", "uri"),
    )
    tls_login_san_index: int = INTEGER(
        0,
        "A certificate can have several alternative names of the same type. This number selects"
        " one: 0 is the first. If the selected name doesn't exist, the login is refused.",
        within=(0, 1000),
    )
    advertise: tuple[Address, ...] = ADDRESSES(
        (),
        "The node tells clients to use these addresses for connections without TLS. Set them if"
        " clients can't reach the default addresses, for example because the node runs in a"
        " container or behind a load balancer.",
        default_text="`listen`; if its host is `0.0.0.0`, the host of `peers.listen`",
    )
    tls_advertise: tuple[Address, ...] = ADDRESSES(
        (),
        "The node tells clients to use these addresses for connections with TLS. Each host name"
        " must appear in the node's certificate.",
        default_text="`tls_listen`; if its host is `0.0.0.0`, the host of `peers.listen`",
    )
    heartbeat_s: int = WHOLE_SECONDS(
        60,
        "The node proposes this heartbeat interval to clients. If a client is silent for two"
        " intervals, the node closes the connection. Unacknowledged messages then return to their"
        " queues. A value of 0 turns heartbeats off.",
        within=(0, 65535),
    )
    frame_max: int = SIZE(
        128 * KIB,
        "The node proposes this maximum frame size to clients.",
        within=(4096, 16 * MIB),
        at_limit="If a client sends a larger frame, the node closes the connection with 501"
        " FRAME_ERROR.",
    )
    channel_max: int = INTEGER(
        2047,
        "A connection can have this many channels open at the same time.",
        within=(1, 65535),
        at_limit="If a client exceeds the limit, the node closes the connection with 530"
        " NOT_ALLOWED.",
    )
    handshake_timeout_s: float = SECONDS(
        10.0,
        "After connecting, a client has this much time to log in.",
        within=(0.1, 600),
        at_limit="When the time is up, the node closes the connection.",
    )
    tls_handshake_timeout_s: float = SECONDS(
        5.0,
        "This is the time limit for the TLS handshake.",
        within=(0.1, 600),
        at_limit="When the time is up, the node closes the connection.",
    )
    max_message_size_bytes: int = SIZE(
        128 * MIB,
        "The node accepts message bodies up to this size.",
        within=(1, 128 * MIB),
        at_limit="If a client sends a larger body, the node closes the channel with 406"
        " PRECONDITION_FAILED.",
    )
    backlog: int = INTEGER(
        1024,
        "At most this many new connections can wait for the node to accept them.",
        within=(1, 65535),
        at_limit="Beyond that, the operating system delays or refuses connection attempts.",
    )
    server_product: str = TEXT(
        "RabbitMQ",
        "The node introduces itself to clients by this name, in the server property `product`. Some"
        " libraries depend on this name. For example, Celery checks it to decide how to set the"
        " prefetch limit. To detect Leveret, check for the server property `broker`, whose value is"
        " always `Leveret`.",
    )
    server_version: str = TEXT(
        "3.13.7",
        "The node reports this RabbitMQ version to clients, in the server property `version`.",
    )


@dataclass(frozen=True, kw_only=True)
class MqttSection:
    """These settings are for MQTT. If you set no address, the node opens no MQTT port."""

    listen: tuple[Address, ...] = ADDRESSES(
        (), "The node listens here for MQTT without TLS. The usual port is 1883."
    )
    tls_listen: tuple[Address, ...] = ADDRESSES(
        (),
        "The node listens here for MQTT with TLS. The usual port is 8883. The certificates are"
        " those of the section `amqp`.",
    )
    websocket: bool = BOOLEAN(
        False,
        "If true, the node also accepts MQTT over WebSocket, at `/ws` on the management ports.",
    )
    session_expiry_max_s: int = WHOLE_SECONDS(
        86400,
        "The node keeps an MQTT session for this long after the client disconnects. An MQTT 5"
        " client can ask for a shorter time, but older ones can't. Use the same value on all"
        " nodes.",
        within=(1, 31_536_000),
        at_limit="When the time is up, the session is deleted with its messages and subscriptions.",
    )


@dataclass(frozen=True, kw_only=True)
class StompSection:
    """These settings are for STOMP. If you set no address, the node opens no STOMP port."""

    listen: tuple[Address, ...] = ADDRESSES(
        (), "The node listens here for STOMP without TLS. The usual port is 61613."
    )
    tls_listen: tuple[Address, ...] = ADDRESSES(
        (),
        "The node listens here for STOMP with TLS. The usual port is 61614. The certificates are"
        " those of the section `amqp`.",
    )
    websocket: bool = BOOLEAN(
        False,
        "If true, the node also accepts STOMP over WebSocket, at `/ws` on the management ports.",
    )


@dataclass(frozen=True, kw_only=True)
class StreamSection:
    """These settings are for the stream protocol. If you set no address, this protocol is off."""

    listen: tuple[Address, ...] = ADDRESSES(
        (),
        "The node listens here for stream clients without TLS. The usual port is 5552. If you run"
        " several processes (`node.processes`), each gets its own port: 5552, 5553, and so on.",
    )
    tls_listen: tuple[Address, ...] = ADDRESSES(
        (),
        "The node listens here for stream clients with TLS, using AMQP's certificate. The usual"
        " port is 5551. If you run several processes (`node.processes`), each gets its own port:"
        " 5551, 5550, and so on. The numbers go down because the non-TLS ports go up from 5552.",
    )
    advertise: tuple[Address, ...] = ADDRESSES(
        (),
        "The node announces this address to stream clients. Set this address if the node runs in a"
        " container or behind a load balancer. Each node needs its own address.",
        default_text="`listen`; if its host is `0.0.0.0`, the host of `peers.listen`",
    )
    tls_advertise: tuple[Address, ...] = ADDRESSES(
        (),
        "The node announces this address to stream clients that use TLS. The node's certificate"
        " must contain the host name of this address.",
        default_text="`tls_listen`; if its host is `0.0.0.0`, the host of `peers.listen`",
    )

    def of_process(self, number: int) -> StreamSection:
        """Return the addresses of a machine's process `number`; the first process has number 1.

        Processes can't share a port, because clients must reach the one that has their stream.
        Ports with TLS count down, so that the usual ports 5551 and 5552 never collide.
        """

        def moved(addresses: tuple[Address, ...], step: int) -> tuple[Address, ...]:
            return tuple(at._replace(port=at.port and at.port + step) for at in addresses)

        return StreamSection(
            listen=moved(self.listen, number - 1),
            advertise=moved(self.advertise, number - 1),
            tls_listen=moved(self.tls_listen, 1 - number),
            tls_advertise=moved(self.tls_advertise, 1 - number),
        )
