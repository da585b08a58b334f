"""Handlers can use the stored errors of libraries as they use the originals."""

import pickle
import subprocess
import sys
from collections import namedtuple
from ipaddress import ip_address

import celery
import psycopg
import pytest
import sqlalchemy
import yaml

from leveret.tasks.execution.step_errors import step_error_to_dict
from leveret.tasks.protocol import serialization
from leveret.tasks.protocol.stored_errors import exception_from_dict, exception_to_dict


class Unreachable(Exception):
    def __str__(self):
        return f"{self.key.host} is unreachable for {self.key.proxy_auth[0]}"


def through_json(stored):
    return exception_from_dict(serialization.from_json(serialization.encode(stored, "json").body))


def through_task(error):
    return through_json(exception_to_dict(error))


def through_step(error):
    return through_json(step_error_to_dict(error))


def through_celerys_pickle(error):
    app = celery.Celery(backend="leveret://", set_as_current=False)
    app.conf.update(result_serializer="pickle", accept_content=["pickle"])
    body = app.backend.encode(app.backend.prepare_exception(error))
    return app.backend.exception_to_python(app.backend.decode(body))


ROUTES = through_task, through_step, through_celerys_pickle


@pytest.mark.parametrize("route", ROUTES)
def test_a_database_error_keeps_its_class_and_constraint(route):
    cause = psycopg.errors.UniqueViolation("duplicate", info={ord("n"): b"users_email"})
    error = sqlalchemy.exc.IntegrityError("insert", {"a": 1}, cause, hide_parameters=True)

    arrived = route(error)

    assert isinstance(arrived, sqlalchemy.exc.IntegrityError)
    assert (str(error), "users_email") == (str(arrived), arrived.orig.diag.constraint_name)


@pytest.mark.parametrize("route", ROUTES)
def test_a_syntax_error_keeps_its_position(route):
    with pytest.raises(yaml.YAMLError) as caught:
        yaml.safe_load("a: 1\nb: [")

    mark = route(caught.value).problem_mark

    assert (1, 4) == (mark.line, mark.column)


@pytest.mark.parametrize("route", ROUTES)
def test_a_value_that_json_lacks_stays_readable(route):
    error = LookupError("banned")
    error.addresses = {ip_address("192.0.2.1"): 1, ip_address("192.0.2.2"): int}

    for part in "192.0.2.1", "192.0.2.2", "int":
        assert part in str(route(error).addresses)


@pytest.mark.parametrize("route", ROUTES)
def test_aiohttps_address_arrives_without_the_password_of_its_proxy(route):
    key = namedtuple("ConnectionKey", "host proxy_auth", module="aiohttp.client")  # noqa: PYI024
    error = Unreachable(key("shop", ("ann", "planted")))
    error.key = error.args[0]

    arrived = route(error)

    assert (str(error), "shop") == (str(arrived), arrived.key.host)
    assert b"planted" not in pickle.dumps((exception_to_dict(error), step_error_to_dict(error)))


def test_djangos_validation_error_keeps_its_messages():
    # In its own process, because Django's settings are global.
    program = f"""
import runpy, django, pytest
from django.conf import settings
from django.core import validators
from django.core.exceptions import ValidationError

settings.configure()
django.setup()
checks = validators.validate_email, validators.MinLengthValidator(9)
errors = [pytest.raises(ValidationError, check, "100%").value for check in checks]
for route in runpy.run_path({__file__!r})["ROUTES"]:
    for error in *errors, ValidationError(errors), ValidationError({{"email": errors}}):
        arrived = route(error)
        assert (error.messages, str(error)) == (arrived.messages, str(arrived)), (route, arrived)
"""

    subprocess.run([sys.executable, "-c", program], check=True)
