"""The settings of an app: names, kinds and defaults, with the names that Celery gave them before 4.

All of Celery's names are known, so that a configuration module that people have is taken as it is;
`Setting.is_used` tells those that have an effect here.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from .exceptions import ImproperlyConfigured


def truth(value: object) -> bool:
    """Return what `yes`, `off`, 1 and the like mean.

    Raises:
        ValueError: it means neither.
    """
    if isinstance(value, str):
        word = value.strip().lower()
        if word in {"true", "yes", "on", "1"}:
            return True
        if word in {"false", "no", "off", "0", ""}:
            return False
        raise ValueError("the value must be True or False")
    return bool(value)


def _tls(value: object) -> object:
    return dict(value) if isinstance(value, Mapping) else truth(value)


def _seconds(value: object) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    return float(value)  # type: ignore[arg-type]  # a ValueError or TypeError is told


def _names(value: object) -> Sequence[object]:
    if isinstance(value, list):
        return value  # programs compare it with a list, and append to it
    if isinstance(value, str):
        return tuple(part.strip() for part in value.split(",") if part.strip())
    return tuple(value)  # type: ignore[arg-type]  # likewise


def _whole(value: object) -> int:
    return int(value)  # type: ignore[call-overload, no-any-return]  # likewise


@dataclass(frozen=True)
class Setting:
    """One setting. kind: turns what people write into what is used; None takes it as it is."""

    default: object = None
    kind: Callable[[object], object] | None = None
    is_used: bool = True


SETTINGS: Final[dict[str, Setting]] = {
    "accept_content": Setting(("json",), _names),
    "beat_cron_starting_deadline": Setting(None, _seconds),
    "beat_max_loop_interval": Setting(0.0, _seconds),
    "beat_schedule": Setting({}),
    "beat_schedule_filename": Setting("celerybeat-schedule"),
    "beat_scheduler": Setting(),
    "beat_sync_every": Setting(0, _whole),
    "broker_connection_retry_on_startup": Setting(default=True, kind=truth),
    "broker_connection_timeout": Setting(4.0, _seconds),
    "broker_heartbeat": Setting(60, _whole),
    "broker_read_url": Setting(is_used=False),
    "broker_url": Setting(),
    "broker_use_ssl": Setting(default=False, kind=_tls),
    "broker_write_url": Setting(),
    "control_exchange": Setting("celery"),
    "enable_utc": Setting(default=True, kind=truth),
    "event_exchange": Setting("celeryev"),
    "imports": Setting((), _names),
    "include": Setting((), _names),
    "result_accept_content": Setting(None, _names),
    "result_backend": Setting(),
    "result_expires": Setting(86_400.0, _seconds),
    "result_extended": Setting(default=False, kind=truth),
    "result_serializer": Setting("json"),
    "security_cert_store": Setting(),
    "security_certificate": Setting(),
    "security_digest": Setting("sha256"),
    "security_key": Setting(),
    "security_key_password": Setting(),
    "task_acks_late": Setting(default=True, kind=truth),
    "task_acks_on_failure": Setting(None, truth),
    "task_acks_on_failure_or_timeout": Setting(default=True, kind=truth),
    "task_acks_on_timeout": Setting(None, truth),
    "task_allow_error_cb_on_chord_header": Setting(default=False, kind=truth),
    "task_always_eager": Setting(default=False, kind=truth),
    "task_annotations": Setting(),
    "task_compression": Setting(),
    "task_create_missing_queues": Setting(default=True, kind=truth),
    "task_default_delivery_mode": Setting(2),
    "task_default_exchange": Setting(),
    "task_default_exchange_type": Setting("direct"),
    "task_default_priority": Setting(None, _whole),
    "task_default_queue": Setting("celery"),
    "task_default_rate_limit": Setting(),
    "task_default_routing_key": Setting(),
    "task_eager_propagates": Setting(default=False, kind=truth),
    "task_ignore_result": Setting(default=False, kind=truth),
    "task_inherit_parent_priority": Setting(default=False, kind=truth),
    "task_publish_timeout": Setting(30.0, _seconds),
    "task_queue_max_priority": Setting(None, _whole),
    "task_queues": Setting(),
    "task_reject_on_worker_lost": Setting(default=False, kind=truth),
    "task_routes": Setting(),
    "task_send_sent_event": Setting(default=False, kind=truth),
    "task_serializer": Setting("json"),
    "task_soft_time_limit": Setting(None, _seconds),
    "task_store_eager_result": Setting(default=False, kind=truth),
    "task_store_errors_even_if_ignored": Setting(default=False, kind=truth),
    "task_time_limit": Setting(None, _seconds),
    "task_track_called": Setting(default=False, kind=truth),
    "task_track_started": Setting(default=False, kind=truth),
    "timezone": Setting(),
    "worker_concurrency": Setting(None, _whole),
    "worker_direct": Setting(default=False, kind=truth),
    "worker_log_format": Setting(),
    "worker_max_memory_per_child": Setting(None, _whole),
    "worker_max_tasks_per_child": Setting(None, _whole),
    "worker_pool": Setting(),
    "worker_prefetch_multiplier": Setting(1, _whole),
    "worker_send_task_events": Setting(default=False, kind=truth),
    "worker_task_log_format": Setting(),
}
"""What has an effect here, but for a few, and its default.

`task_publish_timeout` is ours: how long a call waits for the broker's confirm; and so is
`task_track_called`: results tell that a task waits. Ours is late
acknowledgement, too, and a prefetch that does not hoard.
"""

_OTHERS: Final = [
    "arangodb_backend_settings",
    "azureblockblob_base_path",
    "azureblockblob_connection_timeout",
    "azureblockblob_container_name",
    "azureblockblob_read_timeout",
    "azureblockblob_retry_increment_base",
    "azureblockblob_retry_initial_backoff_sec",
    "azureblockblob_retry_max_attempts",
    "beat_enable_remote_control",
    "beat_remote_control_max_tick_age",
    "broker_channel_error_retry",
    "broker_connection_max_retries",
    "broker_connection_retry",
    "broker_failover_strategy",
    "broker_heartbeat_checkrate",
    "broker_host",
    "broker_login_method",
    "broker_native_delayed_delivery_queue_type",
    "broker_password",
    "broker_pool_acquire_timeout",
    "broker_pool_limit",
    "broker_port",
    "broker_transport",
    "broker_transport_options",
    "broker_user",
    "broker_vhost",
    "cache_backend",
    "cache_backend_options",
    "cassandra_auth_kwargs",
    "cassandra_auth_provider",
    "cassandra_bundle_path",
    "cassandra_entry_ttl",
    "cassandra_keyspace",
    "cassandra_options",
    "cassandra_port",
    "cassandra_read_consistency",
    "cassandra_servers",
    "cassandra_table",
    "cassandra_write_consistency",
    "control_queue_durable",
    "control_queue_exclusive",
    "control_queue_expires",
    "control_queue_ttl",
    "cosmosdbsql_collection_name",
    "cosmosdbsql_consistency_level",
    "cosmosdbsql_database_name",
    "cosmosdbsql_max_retry_attempts",
    "cosmosdbsql_max_retry_wait_time",
    "couchbase_backend_settings",
    "database_create_tables_at_setup",
    "database_engine_callback",
    "database_engine_options",
    "database_short_lived_sessions",
    "database_table_names",
    "database_table_schemas",
    "database_url",
    "elasticsearch_max_retries",
    "elasticsearch_retry_on_timeout",
    "elasticsearch_save_meta_as_text",
    "elasticsearch_timeout",
    "event_queue_durable",
    "event_queue_exclusive",
    "event_queue_expires",
    "event_queue_prefix",
    "event_queue_ttl",
    "event_serializer",
    "gcs_base_path",
    "gcs_bucket",
    "gcs_project",
    "gcs_ttl",
    "mongodb_backend_settings",
    "redis_backend_use_ssl",
    "redis_db",
    "redis_host",
    "redis_max_connections",
    "redis_password",
    "redis_port",
    "redis_retry_on_timeout",
    "redis_socket_connect_timeout",
    "redis_socket_keepalive",
    "redis_socket_timeout",
    "redis_username",
    "result_backend_always_retry",
    "result_backend_base_sleep_between_retries_ms",
    "result_backend_max_retries",
    "result_backend_max_sleep_between_retries_ms",
    "result_backend_transport_options",
    "result_cache_max",
    "result_chord_expires",
    "result_chord_join_timeout",
    "result_chord_retry_interval",
    "result_compression",
    "result_exchange",
    "result_exchange_type",
    "result_failure_expires",
    "result_persistent",
    "s3_access_key_id",
    "s3_base_path",
    "s3_bucket",
    "s3_endpoint_url",
    "s3_region",
    "s3_secret_access_key",
    "task_create_missing_queue_exchange_type",
    "task_create_missing_queue_type",
    "task_default_queue_type",
    "task_protocol",
    "task_publish_retry",
    "task_publish_retry_policy",
    "task_remote_tracebacks",
    "task_retry_on_worker_lost",
    "task_repr_maxlevels",
    "worker_agent",
    "worker_autoscaler",
    "worker_cancel_long_running_tasks_on_connection_loss",
    "worker_consumer",
    "worker_deduplicate_successful_tasks",
    "worker_detect_quorum_queues",
    "worker_disable_prefetch",
    "worker_disable_rate_limits",
    "worker_enable_prefetch_count_reduction",
    "worker_enable_remote_control",
    "worker_enable_soft_shutdown_on_idle",
    "worker_eta_task_limit",
    "worker_hijack_root_logger",
    "worker_log_color",
    "worker_log_datefmt",
    "worker_lost_wait",
    "worker_pool_putlocks",
    "worker_pool_start_method",
    "worker_pool_restarts",
    "worker_proc_alive_timeout",
    "worker_redirect_stdouts",
    "worker_redirect_stdouts_level",
    "worker_soft_shutdown_timeout",
    "worker_state_db",
    "worker_task_log_datefmt",
    "worker_timer",
    "worker_timer_precision",
]
# Programs add to the dictionaries of options.
SETTINGS.update(
    (name, Setting({} if name.endswith("_options") else None, is_used=False)) for name in _OTHERS
)

_OLD_EXCEPTIONS: Final = {
    "celery_always_eager": "task_always_eager",
    "celery_eager_propagates_exceptions": "task_eager_propagates",
    "celery_max_cached_results": "result_cache_max",
    "celery_message_compression": "task_compression",
    "celery_routes": "task_routes",
    "celery_queues": "task_queues",
    "celery_result_db_short_lived_sessions": "database_short_lived_sessions",
    "celery_result_db_tablenames": "database_table_names",
    "celery_result_dburi": "database_url",
    "celery_result_engine_options": "database_engine_options",
    "celery_send_events": "worker_send_task_events",
    "celery_send_task_sent_event": "task_send_sent_event",
    "celery_task_result_expires": "result_expires",
    "celeryd_task_soft_time_limit": "task_soft_time_limit",
    "celeryd_task_time_limit": "task_time_limit",
    "celeryd_worker_lost_wait": "worker_lost_wait",
}


def _old_names() -> Iterator[tuple[str, str]]:
    for name in SETTINGS:
        family, _, rest = name.partition("_")
        yield name, name
        yield f"celery_{name}", name
        if family == "task":
            yield f"celery_{rest}", name
        elif family == "worker":
            yield f"celeryd_{rest}", name
            yield f"celery_{rest}", name
        elif family == "beat":
            yield f"celerybeat_{rest}", name
    yield from _OLD_EXCEPTIONS.items()


_BY_OLD_NAME: Final = {old: name for old, name in _old_names() if old not in SETTINGS}
_LIKENESS: Final = 0.85
_FAMILIES: Final = ("accept_", "beat_", "broker_", "celery", "result_", "task_", "worker_")
"""How names begin that are surely meant for tasks, in a module that also has other settings."""
_NOT_OURS: Final = ("cache_", "database_url", "elasticsearch_", "mongodb_", "redis_")
"""In upper case, these are settings of the program, and Celery doesn't read them either."""


def known_name(written: str) -> str | None:
    """Return the setting that a name means today; None if it is a name of the program's own."""
    name = written.lower()
    if name in SETTINGS and (
        written == name or (written.isupper() and not name.startswith(_NOT_OURS))
    ):
        return name
    return _BY_OLD_NAME.get(name) if written.isupper() else None


def likely_meant(written: str) -> str | None:
    """Return the setting of which an unknown name is probably a misspelling.

    Examples:
        >>> likely_meant("task_serialiser"), likely_meant("TIME_ZONE")
        ('task_serializer', None)
    """
    name = written.lower()
    if written not in {name, written.upper()} or (
        written != name and not name.startswith(_FAMILIES)
    ):
        return None
    near = difflib.get_close_matches(name, [*SETTINGS, *_BY_OLD_NAME], 1, _LIKENESS)
    return _BY_OLD_NAME.get(near[0], near[0]) if near else None


def converted(name: str, value: object) -> object:
    """Return what somebody wrote for a setting as it is used.

    Raises:
        ImproperlyConfigured: it is not of the setting's kind.
    """
    setting = SETTINGS.get(name)
    if setting is None or setting.kind is None or value is None:
        return value
    try:
        return setting.kind(value)
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"the setting {name!r} cannot be {value!r}: {error}") from None
