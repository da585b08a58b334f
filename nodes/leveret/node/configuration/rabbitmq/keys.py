"""Tables of RabbitMQ's settings and plug-ins, by what they mean for Leveret."""

from __future__ import annotations

from typing import Final

EQUIVALENTS: Final = {
    "heartbeat": "amqp.heartbeat_s",
    "ssl_options.certfile": "amqp.tls_certificate",
    "ssl_options.keyfile": "amqp.tls_key",
    "ssl_options.password": "amqp.tls_key_password",
    "ssl_options.cacertfile": "amqp.tls_ca",
    "ssl_cert_login_from": "amqp.tls_login_from",
    "ssl_cert_login_san_type": "amqp.tls_login_san_type",
    "ssl_cert_login_san_index": "amqp.tls_login_san_index",
    **{
        f"{prefix}.{key}": f"management.{name}"
        for prefix in (
            "web_mqtt.ssl",
            "web_stomp.ssl",
            "management.listener.ssl_opts",
            "management.ssl",
        )
        for key, name in (
            ("certfile", "tls_certificate"),
            ("keyfile", "tls_key"),
            ("password", "tls_key_password"),
        )
    },
    "mqtt.exchange": "mqtt.exchange",
    "mqtt.vhost": "mqtt.vhost",
    "vm_memory_high_watermark.relative": "node.memory_watermark",
    "vm_memory_high_watermark.absolute": "node.memory_watermark",
    "disk_free_limit.relative": "storage.disk_free_limit_relative",
    "disk_free_limit.absolute": "storage.disk_free_limit_bytes",
}
"""The keys whose values Leveret takes as they are. A later key overrides an earlier one."""

LIMITS: Final = {
    "channel_max": ("amqp.channel_max", 1),
    "frame_max": ("amqp.frame_max", 1),
    "max_message_size": ("amqp.max_message_size_bytes", 1),
    "tcp_listen_options.backlog": ("amqp.backlog", 1),
    "connection_max": ("limits.connections", 1),
    "mqtt.max_session_expiry_interval_seconds": ("mqtt.session_expiry_max_s", 1),
    "handshake_timeout": ("amqp.handshake_timeout_s", 1000),
    "ssl_handshake_timeout": ("amqp.tls_handshake_timeout_s", 1000),
    "consumer_timeout": ("limits.consumer_timeout_s", 1000),
}
"""The keys that are limits, each with its setting, and the number of RabbitMQ's units in ours."""

LOG_LEVELS: Final = {"notice": "info", "critical": "error", "none": "error"}

REASONS: Final = {
    r"management\.oauth_disable_basic_auth": "to turn passwords off, set management.password_login",
    r"cluster_formation\..*": "this node does NOT join a cluster; set node.join and node.token",
    r"cluster_name": "run `leveret ctl set_cluster_name`",
    r"default_queue_type": "every durable queue is replicated anyway, but see `leveret ctl"
    " update_vhost_metadata`",
    r"web_(mqtt|stomp)\.ws_path": "WebSocket clients connect to /ws",
    r"management\.cors\..*": "pages of other sites can't call the HTTP API",
    r"management\.path_prefix": "the management page is always at /",
}
"""Patterns of keys that have no effect, with what the operator must know about them."""

TUNING: Final = (
    r"(log|raft|quorum_queue|classic_queue|mnesia\w*|distribution|aten|sysmon_handler"
    r"|management_agent|management\.sample_retention_policies|cluster_tags|node_tags"
    r"|(mqtt\.|stomp\.|stream\.)?(tcp_listen_options|num_acceptors)|log_levels|lager|kernel)\..*"
    r"|(queue_index|msg_store|mirroring|collect_statistics|background_gc|lazy_queue|hipe)\w*"
    r"|vm_memory_(calculation_strategy|high_watermark_paging_ratio)|memory_monitor_interval"
    r"|cluster_(partition_handling.*|keepalive_interval)|net_ticktime|queue_(master|leader)_locator"
    r"|management\.(rates_mode|http_log_dir|enable_queue_totals|disable_stats)"
    r"|prometheus\.return_per_object_metrics|reverse_dns_lookups|definitions\.skip_if_unchanged"
    r"|auth_ldap\.(log|idle_timeout|connection_pool_size)|auth_http\.connection_timeout"
    r"|auth_cache\.(cache_module|cache_refusals)"
    r"|definitions\.hashing\..*|(management\.ssl|ssl_options)\.honor_\w+"
)
"""The pattern of keys that only tune RabbitMQ's internals. Any other key may restrict clients."""

BUILT_IN_PLUGINS: Final = frozenset(
    {
        "accept",
        "amqp_client",
        "prometheus",
        *(
            f"rabbitmq_{name}"
            for name in (
                *("management", "management_agent", "web_dispatch", "prometheus", "amqp1_0"),
                *("mqtt", "web_mqtt", "stomp", "web_stomp", "stream", "stream_management"),
                *("auth_mechanism_ssl", "consistent_hash_exchange", "delayed_message_exchange"),
                *(f"auth_backend_{name}" for name in ("oauth2", "http", "ldap", "cache")),
                *("event_exchange", "shovel", "shovel_management", "shovel_prometheus"),
                *("federation", "federation_management", "federation_prometheus"),
                *("federation_common", "exchange_federation", "queue_federation"),
            )
        ),
    }
)

PLUGIN_REASONS: Final = {
    r"rabbitmq_peer_discovery_\w+": "this node does NOT join a cluster; set node.join and"
    " node.token",
}
