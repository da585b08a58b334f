"""Converts RabbitMQ's settings to Leveret's, and reports each one that has no effect."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from leveret.node.configuration.sections import SECTIONS, SETTINGS
from leveret.node.configuration.units import BOOLEAN, INTEGER
from leveret.transport.identity import Address

from . import keys
from .files import ENCRYPTED_PREFIX, Entry, RabbitmqFileError
from .outside_logins import LoginConverter

RABBITMQ_DEFAULT: Final = "RabbitMQ's default"
ALL_IPV4: Final = "0.0.0.0"  # noqa: S104 - RabbitMQ listens on all interfaces
GUEST: Final = "guest"


@dataclass
class Conversion:
    """The result of a conversion.

    settings: each setting's raw value and origin, by its full name.
    notices: sentences about everything that has no effect, or another effect.
    """

    settings: dict[str, tuple[object, str]] = field(default_factory=dict)
    notices: list[str] = field(default_factory=list)

    def to_toml(self) -> str:
        """Return the text of a `leveret.toml`, with the notices as comments."""
        lines = ["# Converted from RabbitMQ's configuration."]
        lines += [f"# {' '.join(notice.split())}" for notice in self.notices]
        for section in SECTIONS:
            rows = [
                f"{name.partition('.')[2]} = "
                + json.dumps(self.settings[name][0], ensure_ascii=False)
                for name in SETTINGS
                if name.startswith(f"{section}.") and name in self.settings
            ]
            lines += ["", f"[{section}]", *rows] if rows else []
        return "\n".join(lines) + "\n"


def convert_settings(
    entries: Mapping[str, Entry],
    plugins: Collection[str] | None,
    *,
    wildcards: Sequence[str] = (ALL_IPV4,),
) -> Conversion:
    """Return the settings with which Leveret behaves like the configured RabbitMQ.

    plugins: the enabled plug-ins. None stands for management and those that `entries` configure.
    wildcards: the hosts to listen on if a listener names only a port.

    Raises:
        RabbitmqFileError: a value is invalid.
    """
    if plugins is None:
        plugins = {f"rabbitmq_{key.partition('.')[0]}" for key in entries}
        plugins = (plugins & keys.BUILT_IN_PLUGINS) | {"rabbitmq_management"}
    converter = _Converter(entries, plugins, wildcards)
    converter.convert_plain_values()
    converter.convert_client_ports()
    converter.convert_http_ports()
    converter.convert_websocket_ports()
    converter.convert_tls()
    converter.convert_users()
    converter.report_unused()
    return converter.result


class _Converter:
    """Takes the keys that it understands out of `_unused`, and reports the rest."""

    def __init__(
        self, entries: Mapping[str, Entry], plugins: Collection[str], wildcards: Sequence[str]
    ) -> None:
        self._entries = entries
        self._unused = dict(entries)
        self._plugins = plugins
        self._wildcards = wildcards
        self.result = Conversion()

    def _take(self, key: str, default: str = "") -> str:
        self._unused.pop(key, None)
        if key not in self._entries:
            return default
        value = self._entries[key].value
        if value.startswith(ENCRYPTED_PREFIX):
            advice = "only RabbitMQ can decrypt this value; run `rabbitmqctl decode` there"
            raise self._invalid(key, advice)
        is_quoted = value[:1] == value[-1:] == '"'
        if is_quoted and key.endswith(("_pass", "_user")):
            self._notify(key, "includes its double quotes, as in RabbitMQ")
            return value
        return value[1:-1] if is_quoted else value

    def _take_all(self, prefix: str) -> dict[str, str]:
        """Take the key `prefix`, and all keys below it."""
        return {key: self._take(key) for key in self._entries if f"{key}.".startswith(f"{prefix}.")}

    def _take_flag(self, key: str, *, default: bool = False) -> bool:
        try:
            return BOOLEAN.parse(self._take(key, str(default)))
        except ValueError as error:
            raise self._invalid(key, str(error)) from None

    def _origin(self, key: str) -> str:
        found = (one for name, one in self._entries.items() if f"{name}.".startswith(f"{key}."))
        return next(found, Entry("", RABBITMQ_DEFAULT)).origin

    def _invalid(self, key: str, advice: str) -> RabbitmqFileError:
        return RabbitmqFileError(key, self._origin(key), advice)

    def _set(self, name: str, raw: object, key: str) -> None:
        try:
            SETTINGS[name].parse(raw)
        except ValueError as error:
            raise self._invalid(key, str(error)) from None
        self.result.settings[name] = raw, self._origin(key)

    def _notify(self, key: str, text: str) -> None:
        self.result.notices.append(f"{key} ({self._origin(key)}) {text}")

    def _has_plugin(self, *names: str) -> bool:
        return any(f"rabbitmq_{name}" in self._plugins for name in names)

    def convert_plain_values(self) -> None:
        for key, name in keys.EQUIVALENTS.items():
            if key in self._entries:
                self._set(name, self._take(key), key)
        if "disk_free_limit.absolute" in self._entries:  # RabbitMQ then ignores the relative limit
            self.result.settings.pop("storage.disk_free_limit_relative", None)
        for key, (name, units) in keys.LIMITS.items():
            if key in self._entries:
                self._convert_limit(key, name, units)
        for key in ("log.file.level", "log.default.level", "log.console.level"):
            if level := self._take(key).lower():
                self._set("logging.level", keys.LOG_LEVELS.get(level, level), key)
        if self._take("log.console.formatter").lower() == "json":
            self._set("logging.format", "json", "log.console.formatter")
        self._take("log.console")

    def _convert_limit(self, key: str, name: str, units: int) -> None:
        setting, text = SETTINGS[name], self._take(key).lower()
        assert setting.maximum is not None, "all limits have a range"
        try:
            is_unlimited = text in {"0", "infinity", "undefined", "false"}
            wanted = setting.maximum if is_unlimited else INTEGER.parse(text) / units
        except ValueError as error:
            raise self._invalid(key, str(error)) from None
        value = min(max(wanted, setting.minimum or 0), setting.maximum)
        if value != wanted:
            self._notify(key, f"was adjusted, because the range of {name} is {setting.range_text}")
        self._set(name, int(value) if value == int(value) else value, key)

    def _addresses(self, text: str, host: str = "") -> list[str]:
        """Expand a listener, which is `none`, a port, or an address with a port."""
        if text.lower() == "none":
            return []
        given_host, _, port = text.rpartition(":")
        hosts = [host.strip("[]")] if (host := given_host or host) else self._wildcards
        return [str(Address(one, int(port))) if port.isdecimal() else text for one in hosts]

    def convert_client_ports(self) -> None:
        proxied = []
        for section, port, is_enabled in (
            ("amqp", "5672", True),
            ("mqtt", "1883", self._has_plugin("mqtt", "web_mqtt")),
            ("stomp", "61613", self._has_plugin("stomp", "web_stomp")),
            ("stream", "5552", self._has_plugin("stream", "stream_management")),
        ):
            prefix = "" if section == "amqp" else f"{section}."
            for kind, name, default in (("tcp", "listen", port), ("ssl", "tls_listen", "")):
                key = f"{prefix}listeners.{kind}"
                listeners = list(self._take_all(key).values()) or default.split()
                if listeners and is_enabled:
                    addresses = [one for text in listeners for one in self._addresses(text)]
                    self._set(f"{section}.{name}", list(dict.fromkeys(addresses)), key)
            if self._take_flag(f"{prefix}proxy_protocol"):
                proxied.append((section, f"{prefix}proxy_protocol"))
        if proxied:
            key = proxied[0][1]
            self._set("proxy.ports", [section for section, _ in proxied], key)
            self._set("proxy.trusted", [f"{ALL_IPV4}/0", "::/0"], key)
            self._notify(key, "lets anybody claim any address; list your proxies in proxy.trusted")
        for prefix, name, port in (
            ("stream.advertised", "stream.advertise", "5552"),
            ("stream.advertised_tls", "stream.tls_advertise", "5551"),
        ):
            if host := self._take(f"{prefix}_host"):
                addresses = self._addresses(self._take(f"{prefix}_port", port), host)
                self._set(name, addresses, f"{prefix}_host")

    def _take_http_listener(self, prefix: str, default_port: str = "") -> list[str]:
        port, host = self._take(f"{prefix}.port", default_port), self._take(f"{prefix}.ip")
        is_off = "none" in (self._take(prefix), self._take(f"{prefix}.listener"))
        return self._addresses(port, host) if port and not is_off else []

    def convert_websocket_ports(self) -> None:
        listeners: dict[str, list[str]] = {"tcp": [], "ssl": []}
        for protocol, default_port in (("mqtt", "15675"), ("stomp", "15674")):
            plugin = f"web_{protocol}"
            if not self._has_plugin(plugin):
                continue
            self._set(f"{protocol}.websocket", True, plugin)
            port = self._take(f"{plugin}.port", default_port)
            listeners["tcp"] += self._take_http_listener(f"{plugin}.tcp", port)
            listeners["ssl"] += self._take_http_listener(f"{plugin}.ssl")
            if self._entries.get(path := f"{plugin}.ws_path", Entry("", "")).value == "/ws":
                self._take(path)
        for kind, name in (("tcp", "websocket_listen"), ("ssl", "websocket_tls_listen")):
            if listeners[kind]:
                self._set(f"management.{name}", listeners[kind], "web_mqtt")

    def convert_http_ports(self) -> None:
        listener = self._take_http_listener
        has_legacy_host = "management.listener.ip" in self._entries
        legacy = listener("management.listener", "15672" if has_legacy_host else "")
        secured = listener("management.ssl")
        plain = listener("management.tcp", "" if legacy or secured else "15672")
        (secured if self._take_flag("management.listener.ssl") else plain).extend(legacy)
        if not self._has_plugin("tracing", "top") and not any(
            name.endswith("_management") for name in self._plugins
        ):
            plain = secured = []
        self._set("management.listen", list(dict.fromkeys(plain)), "management.tcp")
        if secured:
            self._set("management.tls_listen", list(dict.fromkeys(secured)), "management.ssl")
        metrics = listener("prometheus.tcp", "15692")
        is_protected = self._take_flag("prometheus.authentication.enabled")
        if is_protected or self._take_all("prometheus.ssl"):
            self._notify("prometheus", "is protected, so get /metrics from the management port")
        elif self._has_plugin("prometheus"):
            self._set("management.metrics_listen", metrics, "prometheus.tcp")

    def convert_tls(self) -> None:
        verify = self._take("ssl_options.verify", "verify_none").lower()
        if verify not in {"verify_peer", "verify_none"}:
            raise self._invalid("ssl_options.verify", "expected verify_peer or verify_none")
        is_required = self._take_flag("ssl_options.fail_if_no_peer_cert")
        if verify == "verify_peer":
            mode = "required" if is_required else "optional"
            self._set("amqp.tls_verify", mode, "ssl_options.verify")
        if versions := list(self._take_all("ssl_options.versions").values()):
            current = [one for one in versions if one.lower() not in {"tlsv1", "tlsv1.1"}]
            self._set("amqp.tls_versions", current, "ssl_options.versions")
            if current != versions:
                self._notify("ssl_options.versions", "has no effect for versions before TLS 1.2")
        if ciphers := list(self._take_all("ssl_options.ciphers").values()):
            if chosen := [one for one in ciphers if not one.startswith("TLS_")]:
                self._set("amqp.tls_ciphers", chosen, "ssl_options.ciphers")
            if chosen != ciphers:
                self._notify("ssl_options.ciphers", "is NOT enforced for the ciphers of TLS 1.3")
        listed = [one.upper() for one in self._take_all("auth_mechanisms").values()]
        if listed or verify == "verify_peer":
            mechanisms = [one for one in listed if one != "RABBIT-CR-DEMO"]
            mechanisms = mechanisms or ["PLAIN", "AMQPLAIN", "ANONYMOUS"]
            if self._take_flag("mqtt.ssl_cert_login") | self._take_flag("stomp.ssl_cert_login"):
                mechanisms.append("EXTERNAL")
            self._set("amqp.login_mechanisms", mechanisms, "auth_mechanisms")

    def convert_users(self) -> None:
        definitions = self._convert_definitions()
        user, password = self._take("default_user", GUEST), self._take("default_pass", GUEST)
        vhost = self._take("default_vhost", "/")
        if vhost != "/":
            self._set("node.default_vhost", vhost, "default_vhost")
            self.result.settings.setdefault("mqtt.vhost", ("/", RABBITMQ_DEFAULT))
        is_default = (user, password) == (GUEST, GUEST)
        backends = LoginConverter(
            self._entries, self._take, self._take_all, self._set, self._notify, self._invalid
        ).convert()
        has_own_users = any(one.startswith("internal") for one in backends)
        if definitions in {"load_definitions", "definitions.local.path"}:
            self._set("node.default_user", "", definitions)
            if not is_default:
                self._notify("default_user", f"has no effect with {definitions}, as in RabbitMQ")
        elif not is_default or definitions:
            self._set("node.default_user", user, "default_user")
            self._set("node.default_password", password, "default_pass")
        if tags := self._take_all("default_user_tags"):
            chosen = [key.rpartition(".")[2] for key in tags if self._take_flag(key)]
            self._set("node.default_user_tags", chosen, "default_user_tags")
        if any(key.startswith("default_permissions.") for key in self._entries):
            kinds = ("configure", "write", "read")
            patterns = [self._take(f"default_permissions.{kind}", ".*") for kind in kinds]
            self._set("node.default_permissions", patterns, "default_permissions")
        self._convert_loopback_users(is_guest_allowed=has_own_users)
        self._convert_anonymous_user(user, password, has_definitions=bool(definitions))

    def _convert_definitions(self) -> str:
        """Return the key that names the definitions, or "" if there is none."""
        if "local" in self._entries.get("definitions.import_backend", Entry("", "")).value:
            self._take("definitions.import_backend")
        for key in ("definitions.local.path", "load_definitions", "management.load_definitions"):
            if path := self._take(key):
                self._set("node.definitions", path, key)
                return key
        return ""

    def _convert_loopback_users(self, *, is_guest_allowed: bool) -> None:
        listed = self._take_all("loopback_users")
        is_local = {GUEST: "loopback_users" not in listed}
        for key, value in listed.items():
            if name := key.partition(".")[2].replace("\\.", "."):
                is_local[name] = self._take_flag(key)
            elif value.lower() != "none":
                raise self._invalid(key, "expected none, or loopback_users.NAME = true")
        # If RabbitMQ asks only an outside provider, it doesn't accept guest's well-known password.
        is_local[GUEST] |= not is_guest_allowed
        self._set(
            "node.loopback_users", [name for name in is_local if is_local[name]], "loopback_users"
        )

    def _convert_anonymous_user(self, user: str, password: str, *, has_definitions: bool) -> None:
        """Allow anonymous logins only if RabbitMQ's password for them is known to be right."""
        prefixes = [f"{one}_" for one in ("anonymous_login", "mqtt.default", "stomp.default")]
        logins = {
            f"{one}user": (self._take(f"{one}user", GUEST), self._take(f"{one}pass", GUEST))
            for one in prefixes
        }
        given = [key for key in logins if key in self._entries]
        key = given[0] if given else "anonymous_login_user"
        is_wanted = (
            self._take_flag("mqtt.allow_anonymous", default=True) and logins[key][0] != "none"
        )
        is_right = logins[key] == (user, password) and not has_definitions
        self._set("node.anonymous_user", user if is_wanted and is_right else "", key)
        if is_wanted and not is_right and (given or "mqtt.allow_anonymous" in self._entries):
            self._notify(
                key if given else "mqtt.allow_anonymous",
                "has no effect; to allow anonymous clients, set node.anonymous_user",
            )

    def report_unused(self) -> None:
        groups: dict[str, list[str]] = {}
        for key, entry in self._unused.items():
            reason = _look_up(keys.REASONS, key)
            if reason is None and re.fullmatch(keys.TUNING, key):
                reason = "Leveret doesn't need this tuning"
            reason = reason or _NOT_ENFORCED
            if ", line " not in entry.origin:  # A key from Erlang terms is hard to search for.
                reason += f" (see {entry.origin})"
            groups.setdefault(reason, []).append(key)
        for plugin in sorted(set(self._plugins) - keys.BUILT_IN_PLUGINS):
            reason = _look_up(keys.PLUGIN_REASONS, plugin) or "Leveret has no such plug-in"
            groups.setdefault(reason, []).append(f"the plug-in {plugin}")
        self.result.notices += [
            f"no effect: {', '.join(names)}; {reason}" for reason, names in groups.items()
        ]


_NOT_ENFORCED: Final = "if this makes RabbitMQ stricter, Leveret does NOT enforce it"


def _look_up(reasons: Mapping[str, str], name: str) -> str | None:
    return next((text for pattern, text in reasons.items() if re.fullmatch(pattern, name)), None)
