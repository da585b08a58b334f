"""RabbitMQ's files and variables become Leveret's settings, and nothing is dropped in silence."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from leveret.cli.config import config as config_command
from leveret.node.configuration.sections import SETTINGS
from leveret.node.configuration.sources import ConfigError, load_config

INCOMING = "message_interceptors.incoming.set_header_"


@pytest.fixture
def container(tmp_path):
    def load(text=None, **variables):
        if text is not None:
            (tmp_path / "rabbitmq.conf").write_text(text.replace("HERE", str(tmp_path)))
        (tmp_path / "definitions.json").write_text("{}")
        environment = {"LEVERET_RABBITMQ_FOLDER": str(tmp_path), **variables}
        return load_config(folder=tmp_path, environment=environment)

    return load


def shown(config, name):
    return SETTINGS[name].value_type.format(config.value(name))


@pytest.mark.parametrize(
    ("text", "name", "expected"),
    [
        ("\ufeffheartbeat=30 # seconds\r\n", "amqp.heartbeat_s", "30s"),
        ("listeners.tcp.local = ::1:5673", "amqp.listen", "[::1]:5673"),
        ("consumer_timeout = 1800000", "limits.consumer_timeout_s", "1800s"),
        ("disk_free_limit.absolute = 1Gi", "storage.disk_free_limit_bytes", "1GiB"),
        ("definitions.skip_if_unchanged = true", "node.skip_unchanged_definitions", "true"),
        ("management.path_prefix = tools/mq/", "management.path_prefix", "/tools/mq"),
        (f"{INCOMING}timestamp.overwrite = true", "node.timestamp_header", "overwrite"),
        (f"{INCOMING}timestamp.overwrite = false", "node.timestamp_header", "if_missing"),
        (f"{INCOMING}timestamp.overwrite = true", "node.routing_node_header", "off"),
        (f"{INCOMING}routing_node.overwrite = false", "node.routing_node_header", "if_missing"),
        ("node_tags.az = b\nquorum_queue.member_placement_tag = az", "node.zone", "b"),
        ("listeners.tcp.1 = unix:/a:0\nlisteners.tcp.2 = ::1:5673", "amqp.listen", "[::1]:5673"),
        (
            "management.tcp.ip = ::1\nmanagement.listeners.tcp.1 = 127.0.0.1:8080",
            "management.listen",
            "[::1]:15672, 127.0.0.1:8080",
        ),
        ("default_queue_type = quorum", "node.default_queue_type", "quorum"),
        ("default_queue_type = rabbit_quorum_queue", "node.default_queue_type", "quorum"),
        ("channel_max = 0", "amqp.channel_max", "65535"),
        ("max_channels_per_connection = 128", "amqp.channel_max", "128"),
        ("max_connections = 5000", "limits.connections", "5000"),
        ("max_message_size = 536870912", "amqp.max_message_size_bytes", "128MiB"),
        ("disk_free_limit.relative = 1.5", "storage.disk_free_limit_relative", "1.5"),
        ("management.tcp.ip = 127.0.0.1", "management.listen", "127.0.0.1:15672"),
        ("prometheus.authentication.enabled = true", "management.metrics_listen", ""),
        ("heartbeat = 1", "node.loopback_users", ""),
        (
            "loopback_users.guest = true\nloopback_users.ada = true",
            "node.loopback_users",
            "guest, ada",
        ),
        ("auth_backends.1 = ldap\nauth_ldap.servers.1 = a", "node.loopback_users", "guest"),
        ("default_pass = secret", "node.anonymous_user", ""),
        ("mqtt.allow_anonymous = false", "mqtt.anonymous_user", ""),
        ("default_user = ada\nload_definitions = HERE/definitions.json", "node.default_user", ""),
        ("default_user_tags.administrator = false", "node.default_user_tags", ""),
        ("ssl_options.verify = verify_peer", "amqp.tls_verify", "required"),
        ("ssl_options.ciphers.1 = ECDHE-RSA-AES256-GCM-SHA384", "amqp.tls_versions", "1.2"),
        ("management.login_session_timeout = 7", "management.session_lifetime_s", "420s"),
        (
            "management.listener.ssl = false\nmanagement.listener.ip = ::1",
            "management.listen",
            "[::1]:15672",
        ),
        ("heartbeat = $( channel_max )\nchannel_max = 9", "amqp.heartbeat_s", "9s"),
        ("ssl_options.verify = verify_peer", "amqp.login_mechanisms", "PLAIN, AMQPLAIN, ANONYMOUS"),
    ],
)
def test_a_setting_is_converted(container, text, name, expected):
    assert expected == shown(container(text), name)


@pytest.mark.parametrize(
    ("settings", "name", "expected"),
    [
        ("{consumer_timeout, 60000}", "limits.consumer_timeout_s", "60s"),
        ('{tcp_listeners, [{"127.0.0.1", 5673}]}', "amqp.listen", "127.0.0.1:5673"),
        ("{tcp_listeners, [{{127,0,0,1}, 5673}]}", "amqp.listen", "127.0.0.1:5673"),
        ('{loopback_users, [<<"guest">>, <<"ada">>]}', "node.loopback_users", "guest, ada"),
        ('{default_user, <<"a" "\\x64\\141"/utf8>>}', "node.default_user", "ada"),
        ('{default_user, "a" "da"}', "node.default_user", "ada"),
        ("{loopback_users, []}", "node.loopback_users", ""),
        ("{disk_free_limit, {mem_relative, 1.5}}", "storage.disk_free_limit_relative", "1.5"),
        ('{disk_free_limit, "1GB"}', "storage.disk_free_limit_bytes", "1GB"),
        ("{ssl_options, [{verify, verify_peer}]}", "amqp.tls_verify", "required"),
        ("{ssl_options, [{versions, ['tlsv1.3']}]}", "amqp.tls_versions", "1.3"),
        ("{auth_mechanisms, ['EXTERNAL']}", "amqp.login_mechanisms", "EXTERNAL"),
        (
            '{default_permissions, [<<"a">>, <<"b">>, <<"c">>]}',
            "node.default_permissions",
            "a, b, c",
        ),
    ],
)
def test_erlang_terms_override_the_file(container, tmp_path, settings, name, expected):
    (tmp_path / "advanced.config").write_text(f"% a comment\r[{{rabbit, [{settings}]}}].\n")
    text = "listeners.tcp.a = 1\nauth_mechanisms.2 = PLAIN\ndisk_free_limit.absolute = 5GB"

    assert expected == shown(container(text), name)


def test_stomps_default_user_is_anonymous_for_stomp_only(container):
    logins = "default_user = shop\ndefault_pass = hush"
    config = container(f"{logins}\n{logins.replace('default', 'stomp.default')}")

    users = [section.anonymous_user for section in (config.node, config.mqtt, config.stomp)]
    assert ["", "", "shop"] == users


def test_the_servers_arguments_are_settings(container, tmp_path):
    arguments = f'-rabbit heartbeat 5 -rabbitmq_management load_definitions "{tmp_path}"'

    config = container(RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=arguments)

    assert (5, tmp_path, ()) == (config.amqp.heartbeat_s, config.node.definitions, config.notices)


@pytest.mark.parametrize(
    "arguments",
    [
        '-rabbit log_level error default_user <<"ann">> heartbeat 5',
        '+S 1:1 -rabbit log [{console,[{level,error}]}]\n default_user <<"ann">> -kernel a 1',
        '-rabbit default_user <<"x">> default_user <<"ann">> -rabbit default_user <<"y">>',
        '"-rabbit log_levels [{connection,error}] default_user <<\\"ann\\">>"',
    ],
)
def test_all_of_the_servers_arguments_are_read(container, arguments):
    assert "ann" == container(RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=arguments).node.default_user


def test_variables_are_read_as_in_rabbitmq(container, tmp_path):
    (tmp_path / "rabbitmq-env.conf").write_text('# a comment \\\nDEFAULT_PASS="a\\.\\\nb";')

    config = container(NODE_IP_ADDRESS="127.0.0.1", RABBITMQ_ENABLED_PLUGINS="")

    assert ("a\\.b", ()) == (config.node.default_password, config.management.listen)
    assert ("127.0.0.1:5672", ()) == (shown(config, "amqp.listen"), config.auth.trusted_plugins)
    config = container("stomp.default_topic_exchange = amq.topic", RABBITMQ_ENABLED_PLUGINS="ALL")
    assert ("event_exchange", "shovel", "federation") == config.auth.trusted_plugins


def test_websocket_plugins_keep_their_ports_and_do_not_open_management(container, tmp_path):
    (tmp_path / "enabled_plugins").write_text("[rabbitmq_web_stomp, rabbitmq_web_mqtt].")

    config = container("web_mqtt.tcp.port = 8080")

    ports = [{at.port for at in one.websocket_listen} for one in (config.mqtt, config.stomp)]
    assert [{8080}, {15674}] == ports
    assert ((), ()) == (config.management.listen, config.notices)


def test_a_container_without_rabbitmqs_settings_keeps_guest_local(container):
    config = container(RABBITMQ_SERVICE_HOST="127.0.0.1")

    assert (None, ()) == (config.node.loopback_users, config.notices)
    assert shown(config, "amqp.listen").startswith("0.0.0.0:5672")


def test_variables_override_the_file_and_our_own_settings_override_both(container, tmp_path):
    (tmp_path / "secret").write_text(" from a file \n")
    text = "default_user = ada\ndefault_pass = 'a#$(SUFFIX)'\nheartbeat = 5"

    assert "a#b" == container(text, SUFFIX="b").node.default_password
    config = container(
        SUFFIX="", RABBITMQ_DEFAULT_PASS_FILE=str(tmp_path / "secret"), LEVERET_AMQP_HEARTBEAT_S="7"
    )
    assert (" from a file ", 7) == (config.node.default_password, config.amqp.heartbeat_s)


def test_a_first_user_with_a_secret_file_turns_anonymous_logins_off(tmp_path):
    (tmp_path / "secret").write_text("hush\r\n  \r\n")
    environment = {"LEVERET_NODE_DEFAULT_USER": "ada"}
    with pytest.raises(ConfigError, match="needs a password"):
        load_config(folder=tmp_path, environment=environment)

    environment["LEVERET_NODE_DEFAULT_PASSWORD_FILE"] = "secret"
    node = load_config(folder=tmp_path, environment=environment).node

    assert ("hush", "") == (node.default_password, node.anonymous_user)


def test_everything_without_effect_is_named_but_no_secret(container, tmp_path):
    (tmp_path / "enabled_plugins").write_text("[rabbitmq_shovel, rabbitmq_sharding]. % both")
    (tmp_path / "advanced.config").write_text("[{rabbit, [{vhost_max, 3}]}].")
    keys = [
        "deprecated_features.permit.global_qos",
        "ssl_options.dhfile",
        "auth_ldap",
        "channel_max_per_node",
        "http_dispatch.access_log_dir",
        "management.credential_encryption_secret",
        "mqtt.retained_message_store.max_messages",
    ]

    config = container("\n".join(f"{key} = hush" for key in keys), RABBITMQ_ERLANG_COOKIE="hush")

    said = "\n".join(config.notices)
    expected = [*keys, "rabbitmq_sharding", "advanced.config", "RABBITMQ_ERLANG_COOKIE"]
    assert [] == [name for name in expected if name not in said]
    assert "hush" not in said
    assert "rabbitmq_shovel" not in said


@pytest.mark.parametrize(
    "line",
    [
        "default_pass = encrypted:abc",
        "heartbeat = often",
        "heartbeat",
        "default_pass = $(UNSET)",
        "ssl_options.verify = yes",
        "default_pass = ''",
        "default_pass = $(default_pass)",
        "default_pass = '''never closed",
        "include rabbitmq.conf",
    ],
)
def test_a_mistake_names_its_line(container, line):
    with pytest.raises(ConfigError, match=r"rabbitmq\.conf, line 2"):
        container(f"# comment\n{line}")


@pytest.mark.parametrize(
    "line",
    [
        "ssl_options.crl_check = peer",
        "ssl_options.ciphers.1 = TLS_AES_256_GCM_SHA384",
        "definitions.https.url = https://hush.example.com",
        "http_dispatch.auth_backends.1 = ldap",
        "mqtt.ssl_cert_client_id_from = distinguished_name",
        "web_mqtt.proxy_protocol = true",
        "credential_validator.min_length = 30",
        "management.restrictions.operator_policy_changes.disabled = true",
        "default_limits.vhosts.1.max_connections = 0",
        "connection_max = 0",
        "max_connections = 0",
        "runtime_parameters.limits.shovel = 0",
        "stomp.default_topic_exchange = chat",
        "mqtt.retained_message_store = rabbit_mqtt_retained_msg_store_noop",
        "mqtt.message_interceptors.incoming.set_client_id_annotation.enabled = true",
        "prevent_startup_if_node_was_reset = true",
        "default_users.guest.password = hush",
        "amqp1_0.default_vhost = shop",
        "a.setting.of.the.future = hush",
    ],
)
def test_a_restriction_that_is_not_enforced_stops_the_node_until_it_is_waived(container, line):
    key = line.split()[0].replace("ciphers.1", "ciphers")
    plugins = {"RABBITMQ_ENABLED_PLUGINS": "rabbitmq_web_mqtt,rabbitmq_stomp"}
    with pytest.raises(ConfigError, match=f"add {key} to LEVERET_NODE_WAIVE") as raised:
        container(
            f"ssl_options.verify = verify_peer\n{line}", LEVERET_NODE_WAIVE="other", **plugins
        )

    assert "hush" not in str(raised.value)
    assert "NOT enforced" in str(container(LEVERET_NODE_WAIVE=key, **plugins).notices)


@pytest.mark.parametrize(
    ("name", "text", "subject"),
    [
        ("enabled_plugins", "[rabbitmq_trust_store].", "rabbitmq_trust_store"),
        ("advanced.config", "[{rabbit, [{ssl_options, [{verify_fun, {a, b}}]}]}].", "verify_fun"),
        ("advanced.config", "[{rabbit, [{tcp_listen_options, [{ip, {127,0,0,1}}]}]}].", "ip"),
        ("advanced.config", "[{rabbit, [{auth_backends, []}]}].", "auth_backends"),
        ("advanced.config", "[{rabbit, [{auth_mechanisms, []}]}].", "auth_mechanisms"),
        (
            "advanced.config",
            "[{rabbitmq_web_mqtt, [{ssl_config, [{verify, verify_peer}]}]}].",
            "verify",
        ),
        ("advanced.config", "[{rabbit, [{loopback_users, [<<97,98>>]}]}].", "malformed"),
        ("rabbitmq-env.conf", "A=1;NODE_IP_ADDRESS=127.0.0.1", "more than assignments"),
        ("rabbitmq-env.conf", "SERVER_START_ARGS='-rabbit heartbeat 5 default_user'", "malformed"),
        ("rabbitmq-env.conf", "SERVER_START_ARGS='rabbit heartbeat 5'", "malformed"),
        ("rabbitmq-env.conf", "SERVER_START_ARGS='-rabbit a 5 +S 1 heartbeat 5'", "malformed"),
        ("rabbitmq-env.conf", "SERVER_START_ARGS='-rabbit loopback_users [a, b, c]'", "malformed"),
        ("rabbitmq-env.conf", "ERLANG_COOKIE=a\nRABBITMQ_PASSWORD=b", "RABBITMQ_PASSWORD"),
        ("rabbitmq-env.conf", ". /etc/other", "rabbitmq-env.conf"),
        ("rabbitmq-env.conf", "A=$(hostname -i)\nNODE_IP_ADDRESS=$A", "RABBITMQ_NODE_IP_ADDRESS"),
        ("rabbitmq-env.conf", "SERVER_START_ARGS='-config /etc/other'", "SERVER_START_ARGS"),
        ("rabbitmq.conf", "default_pass = $(<missing)", "missing"),
    ],
)
def test_unknown_content_in_any_file_stops_the_node(container, tmp_path, name, text, subject):
    (tmp_path / name).write_text(text)

    with pytest.raises(ConfigError, match=subject):
        container()


def test_an_interceptor_in_erlang_is_converted_or_named(container, tmp_path):
    (tmp_path / "advanced.config").write_text(
        "[{rabbit, [{incoming_message_interceptors, [{set_header_timestamp, true}]}]}]."
    )
    config = container(
        "message_interceptors.outgoing.timestamp.enabled = true",
        RABBITMQ_ENABLED_PLUGINS="rabbitmq_routing_node_stamp",
    )

    assert "overwrite" == config.node.timestamp_header
    assert "no effect: message_interceptors.outgoing" in str(config.notices)
    assert "node.routing_node_header" in str(config.notices)


def test_an_ordinary_set_up_starts(container, tmp_path):
    (tmp_path / "rabbitmq-env.conf").write_text(
        "# ours\nNODENAME=rabbit@$(hostname -s)\nexport NODE_IP_ADDRESS='127.0.0.1' # local\n"
    )
    (tmp_path / "enabled_plugins").write_text("[rabbitmq_peer_discovery_k8s, rabbitmq_top].")
    lines = (
        "cluster_formation.k8s.host = kubernetes.default",
        "queue_master_locator = min-masters",
        "total_memory_available_override_value = 1717986919",
        "ssl_options.crl_check = false",
        "ssl_options.depth = 2",
        "management.ssl.honor_cipher_order = true",
        "default_limits.vhosts.1.max_connections = 10",
        "mqtt.ssl_cert_client_id_from = distinguished_name",
    )
    config = container("\n".join(lines), RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="+sbwt none")

    assert "127.0.0.1:5672" == shown(config, "amqp.listen")


def test_our_own_general_setting_overrides_the_converted_ones_for_each_protocol(container):
    config = container(
        "auth_mechanisms.1 = PLAIN",
        RABBITMQ_ENABLED_PLUGINS="rabbitmq_mqtt,rabbitmq_stomp",
        LEVERET_NODE_ANONYMOUS_USER="",
        LEVERET_AMQP_LOGIN_MECHANISMS="EXTERNAL",
    )

    for section in (config.mqtt, config.stomp):
        assert (None, ()) == (section.anonymous_user, section.login_mechanisms)


@pytest.mark.parametrize(
    ("variable", "value", "expected"),
    [
        ("LEVERET_MQTT_WEBSOCKET", "false", []),
        ("LEVERET_MANAGEMENT_WEBSOCKET_LISTEN", "127.0.0.1:9", ["mqtt"]),
    ],
)
def test_our_own_websocket_settings_close_the_plugins_port(container, variable, value, expected):
    config = container(RABBITMQ_ENABLED_PLUGINS="rabbitmq_web_mqtt", **{variable: value})

    assert () == config.mqtt.websocket_listen
    assert expected == config.websocket_protocols("management")


def test_harmless_defaults_in_an_erlang_file_do_not_stop_the_node(container, tmp_path):
    (tmp_path / "rabbitmq.config").write_text(
        """[{rabbit, [{cluster_nodes, {['rabbit@a'], disc}}, {halt_on_upgrade_failure, true},
                      {queue_explicit_gc_run_operation_threshold, 1000}, {ssl_apps, [ssl]}]},
            {rabbitmq_management, [{stats_event_max_backlog, 250}]}]."""
    )

    assert "does NOT join a cluster" in str(container().notices)


def test_the_harmless_settings_of_rabbitmq_4_4_are_only_named(container):
    keys = (
        *("listeners.startup_delay", "consumer_timeout_response", "channel_tx_message_max"),
        *("policies.max_name_length", "management.polling_consumer.max_messages"),
        *("sole_connection.tick_interval", "amqp10_client.ssl_options.verify", "node_tags.az"),
        *("event_exchange.runtime_parameters.include_value", "mqtt.qos0_relay_pool_size"),
        "quorum_queue.member_placement_tag",
    )

    said = str(container("\n".join(f"{key} = 5" for key in keys)).notices)

    assert [] == [key for key in keys if key not in said]


def test_the_conversion_fails_until_a_restriction_is_waived(tmp_path):
    (tmp_path / "rabbitmq.conf").touch()
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/a.conf").write_text("credential_validator.regexp = .{30}")
    words = ["convert", str(tmp_path / "rabbitmq.conf")]

    refused = CliRunner().invoke(config_command, words)
    assert (True, "") == (refused.exit_code > 0, refused.stdout)
    waived = CliRunner().invoke(config_command, [*words, "--waive", "credential_validator.regexp"])
    assert "is waived" in waived.stdout


@pytest.mark.parametrize("name", [name for name, setting in SETTINGS.items() if setting.secret])
def test_an_error_hides_a_secret(tmp_path, name):
    (tmp_path / "leveret.toml").write_text(f"{name} = 314159")

    with pytest.raises(ConfigError) as raised:
        load_config(folder=tmp_path, environment={})
    assert "314159" not in str(raised.value)


def test_the_converted_file_can_be_loaded(tmp_path):
    (tmp_path / "rabbitmq.conf").write_text(
        'default_user = ada\ndefault_pass = "\\é\nmqtt.exchange = sensors\nnet_ticktime = 9\n'
        "mqtt.sparkplug = true\n"
    )

    result = CliRunner().invoke(config_command, ["convert", str(tmp_path / "rabbitmq.conf")])

    (tmp_path / "leveret.toml").write_text(result.stdout)
    config = load_config(folder=tmp_path, environment={})
    assert ('"\\é', "sensors") == (config.node.default_password, config.mqtt.exchange)
    assert config.mqtt.keeps_dots
    assert "0.0.0.0:1883" == shown(config, "mqtt.listen")
    assert "net_ticktime" in result.stderr


def test_the_variables_that_kubernetes_injects_are_ignored():
    environment = {
        "LEVERET_MANAGEMENT_SERVICE_HOST": "127.0.0.1",
        "LEVERET_MANAGEMENT_PORT": "tcp://127.0.0.1:15672",
        "LEVERET_NODE_1_PORT_5552_TCP_ADDR": "127.0.0.1",
    }
    load_config(folder=Path("/"), environment=environment)

    with pytest.raises(ConfigError, match="no such setting"):
        load_config(folder=Path("/"), environment={"LEVERET_AMQP_PORT": "5672"})
