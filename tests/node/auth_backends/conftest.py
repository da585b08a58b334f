import logging
from contextlib import asynccontextmanager

import pytest

from tests.node.auth_backends.providers import OAUTH2, AuthService, Directory, Provider
from tests.support.http_api import managed


@pytest.fixture(autouse=True)
def _no_errors_in_the_log(caplog):
    yield
    assert [] == [one for one in caplog.get_records("call") if one.levelno >= logging.ERROR]


@pytest.fixture
async def provider(nursery, monkeypatch):
    return Provider(nursery, monkeypatch)


@pytest.fixture
async def service(nursery, monkeypatch):
    return AuthService(nursery, monkeypatch)


@pytest.fixture
async def directory(nursery, monkeypatch):
    return Directory(nursery, monkeypatch)


@pytest.fixture
async def with_tokens(provider):
    """Starts nodes that accept the provider's tokens."""

    @asynccontextmanager
    async def start(nodes=1, **settings):
        async with managed(nodes, **OAUTH2 | settings) as here:
            provider.now_s = lambda: here.parts[1].services.now_ms() // 1000
            yield here

    return start
