import ssl
import sys
from datetime import timedelta, timezone
from types import ModuleType, SimpleNamespace

import pytest

from leveret.client.address import parse_url
from leveret.tasks import App
from leveret.tasks.config.configuration import SettingsSource
from leveret.tasks.config.urls import broker_urls, external_backend
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.sending.signature import Signature


def settings_of(written, namespace=None):
    source = SettingsSource(written, namespace)
    return {name: source.get(name) for name in source}


def test_a_configuration_module_as_people_have_them(monkeypatch):
    module = ModuleType("celeryconfig")
    vars(module).update(
        broker_url="pyamqp://",
        result_expires=timedelta(hours=1),
        task_serializer="json",
        accept_content="json, msgpack",
        os=sys,
        MY_OWN=7,
    )
    monkeypatch.setitem(sys.modules, "celeryconfig", module)
    app = App("farm", set_as_current=False)

    app.config_from_object("celeryconfig")

    assert (3600.0, ("json", "msgpack"), 7) == (
        app.conf.result_expires,
        app.conf.accept_content,
        app.conf["MY_OWN"],
    )


def test_old_names_are_those_of_today():
    found = settings_of(
        {"CELERY_ALWAYS_EAGER": True, "CELERYD_CONCURRENCY": "8", "BROKER_URL": "amqp://"}
    )

    assert {"task_always_eager": True, "worker_concurrency": 8, "broker_url": "amqp://"} == found


def test_django_has_them_with_a_prefix():
    settings = SimpleNamespace(CELERY_BROKER_URL="amqp://a", CELERY_TASK_ACKS_LATE="no", DEBUG=True)

    found = settings_of(settings, namespace="CELERY")

    assert {"broker_url": "amqp://a", "task_acks_late": False} == found


@pytest.mark.parametrize(
    ("written", "words"),
    [
        ({"result_expires": "soon"}, "'result_expires' cannot be 'soon'"),
        ({"task_acks_late": "maybe"}, "must be True or False"),
    ],
)
def test_a_wrong_value_is_refused(written, words):
    with pytest.raises(ImproperlyConfigured, match=words):
        settings_of(written)


@pytest.mark.parametrize(
    ("written", "namespace", "words"),
    [
        ({"task_serialiser": "json"}, None, "did you mean task_serializer?"),
        ({"CELERY_SEND_EVENT": True}, None, "did you mean worker_send_task_events?"),
        ({"CELERY_TASK_SERIALISER": "json"}, "CELERY", "did you mean CELERY_TASK_SERIALIZER?"),
        ({"CELERY_ALWAYS_EAGER": True}, "CELERY", "did you mean CELERY_TASK_ALWAYS_EAGER?"),
        ({"BROKER_URL": "a", "broker_url": "b"}, None, "the value of broker_url"),
        ({"TIME_ZONE": "UTC", "DATABASE_URI": "x", "REDIS_HOST": "y", "SECRET_KEY": ""}, None, ""),
        ({"TIME_ZONE": "UTC", "DATABASE_URL": "x", "RESULTS": 1, "task_count": 3}, None, ""),
        ({"TIME_ZONE": "UTC", "CELERY_ONCE": {}, "BROKER": 2}, "CELERY", ""),
        ({"default_exchange": "x", "task_default_exchange": "x"}, None, ""),
    ],
)
def test_only_a_likely_misspelling_is_worth_a_warning(app, caplog, written, namespace, words):
    app.config_from_object(written, namespace=namespace)

    assert "celery" == app.conf.task_default_queue
    assert bool(words) == bool(caplog.messages)
    assert words in caplog.text


def test_all_of_a_web_applications_configuration_may_be_given(app, caplog):
    app.conf.update({"SECRET_KEY": "hare", "SQLALCHEMY_DATABASE_URI": "x", "DATABASE_URL": "y"})

    assert ("hare", []) == (app.conf.SECRET_KEY, caplog.messages)


@pytest.mark.parametrize("namespace", [None, "CELERY"])
def test_a_configuration_is_read_whenever_a_setting_is_needed(app, namespace):
    written = ("CELERY_TASK_ALWAYS_EAGER", "CELERY_TIMEZONE") if namespace else (
        "task_always_eager", "timezone"
    )  # fmt: skip
    settings = SimpleNamespace(TIME_ZONE="Asia/Tokyo")
    app.config_from_object(settings, namespace=namespace)
    before = app.conf.task_always_eager, app.conf.timezone

    for name, value in zip(written, ("yes", "Europe/Berlin"), strict=True):
        setattr(settings, name, value)
    after = app.conf.task_always_eager, app.conf.timezone
    delattr(settings, written[0])

    assert ((False, "Asia/Tokyo"), (True, "Europe/Berlin")) == (before, after)
    assert not app.conf.task_always_eager


def test_a_task_is_made_without_reading_the_configuration(app):
    app.config_from_object("leveret_has_no_such_module")

    @app.task(name="add")
    def add():
        return 1

    app.config_from_object({"task_annotations": {"add": {"rate_limit": "10/m"}}})

    assert "celery" == app.conf.task_default_queue
    assert "10/m" == add.rate_limit


def test_humanize_masks_secrets(app):
    app.conf.update(broker_url="amqp://ann:geheim@host//", security_key="geheim")

    assert "geheim" not in app.conf.humanize()


@pytest.mark.parametrize(
    ("written", "urls"),
    [
        (None, ["amqp://guest:guest@localhost:5672/%2F"]),
        ("pyamqp://a//", ["amqp://a/%2F"]),
        ("amqp://a/shop;amqps://b:5671/shop", ["amqp://a/shop", "amqps://b:5671/shop"]),
        (["amqp://a", "b"], ["amqp://a/%2F", "amqp://b/%2F"]),
        ("amqp://a//?heartbeat=5", ["amqp://a/%2F?heartbeat=5"]),
    ],
)
def test_brokers_are_written_as_for_celery(written, urls):
    assert urls == broker_urls(written)


def test_the_url_of_another_kind_of_broker_is_refused_with_the_right_one():
    with pytest.raises(ImproperlyConfigured, match=r"redis://.* Set broker_url to .* amqp://guest"):
        broker_urls("redis://localhost")


@pytest.mark.parametrize(
    ("written", "are_kept", "elsewhere"),
    [
        (None, False, None),
        ("disabled://", False, None),
        ("rpc://", True, None),
        ("redis://localhost/0", True, "redis"),
        ("db+sqlite:///results.db", True, "db+sqlite"),
        ("cache+memcached://127.0.0.1/", True, "cache+memcached"),
        ("django-db", True, "django-db"),
    ],
)
def test_the_broker_keeps_results_whatever_store_is_named(app, written, are_kept, elsewhere):
    app.conf.result_backend = written

    assert (are_kept, elsewhere) == (app.has_results, external_backend(written))


@pytest.mark.parametrize(
    ("settings", "url"),
    [
        ({"broker_use_ssl": "true"}, "amqps://a/%2F"),
        ({"broker_use_ssl": False}, "amqp://a/%2F"),
        (
            {"broker_use_ssl": {"ca_certs": "/a b.pem", "cert_reqs": ssl.CERT_REQUIRED}},
            "amqps://a/%2F?cacertfile=%2Fa+b.pem&verify=verify_peer",
        ),
        (
            {"broker_use_ssl": {"cert_reqs": ssl.CERT_NONE}, "broker_heartbeat": 0},
            "amqps://a/%2F?heartbeat=0&verify=verify_none",
        ),
        ({"broker_connection_timeout": 2.5}, "amqp://a/%2F?connection_timeout=2500"),
    ],
)
def test_settings_of_the_connection_hold(app, settings, url):
    app.conf.update(settings, broker_url="amqp://a//")

    assert [url] == app.broker_urls()
    parse_url("amqp://a" if "cacertfile" in url else url)  # that file is not there


def test_an_unknown_option_of_tls_is_refused(app):
    app.conf.broker_use_ssl = {"cafile": "ca.pem"}

    with pytest.raises(ImproperlyConfigured, match="broker_use_ssl: 'cafile' is not known"):
        app.broker_urls()


def test_without_utc_the_zone_is_that_of_the_machine(app, monkeypatch):
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    assert "UTC" == app.timezone.key

    app.conf.enable_utc = False
    assert "Asia/Tokyo" == app.timezone.key


def test_settings_without_an_effect_are_known(app):
    app.conf.update(worker_timer="x", task_serializer="json", result_cache_max=None)

    assert ["worker_timer"] == app.conf.ignored_settings()


def test_on_configure_handler_can_change_settings(app):
    def add(sender, **_):
        sender.conf.task_default_queue = "feeds"

    app.on_configure.connect(add)
    app.config_from_object({"timezone": "Europe/Berlin"})

    assert ("feeds", "Europe/Berlin") == (app.conf.task_default_queue, app.conf.timezone)


def test_a_periodic_task_is_among_the_settings_of_its_app_alone(app):
    other = App("other", set_as_current=False)
    app.add_periodic_task(10.0, Signature("eat", ("clover",)), name="often")

    assert ("eat", 10.0) == tuple(
        app.conf.beat_schedule["often"][name] for name in ("task", "schedule")
    )
    assert {} == other.conf.beat_schedule


@pytest.mark.parametrize("name", [(), ("CET",)])
def test_the_time_zone_may_be_a_fixed_offset(app, name):
    app.conf.timezone = timezone(timedelta(hours=5, minutes=45), *name)

    assert timedelta(hours=5, minutes=45) == app.now().utcoffset()


def test_later_defaults_win_over_earlier_ones(app):
    app.add_defaults({"task_default_queue": "early"})
    app.add_defaults({"task_default_queue": "late"})

    assert "late" == app.conf.task_default_queue
