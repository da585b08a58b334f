"""The pytest plugin with Leveret's fixtures, which pytest loads automatically.

Every pytest run in the environment loads this module. So it imports `leveret.testing` only when a
fixture is used.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Final, TypeVar

import pytest

try:
    import pytest_trio
except ImportError:
    pytest_trio = None

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from leveret.tasks.worker import Worker
    from leveret.testing import Broker, Cluster, blocking

T = TypeVar("T")

_TRIO_FIXTURES: Final = frozenset({"leveret_broker", "leveret_cluster", "leveret_worker"})


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark async tests that use an in-memory broker as trio tests, even without `trio_mode`."""
    for item in items if pytest_trio is not None else ():
        if (
            isinstance(item, pytest.Function)
            and not _TRIO_FIXTURES.isdisjoint(item.fixturenames)
            and iscoroutinefunction(item.function)
            and item.get_closest_marker("trio") is None
        ):
            item.add_marker(pytest.mark.trio)


def _trio_fixture(fixture_function: Callable[[Mapping[str, object]], AsyncIterator[T]]) -> object:
    """Return a trio fixture or, without pytest-trio, a fixture that explains what is missing."""
    if pytest_trio is not None:
        return pytest_trio.trio_fixture(fixture_function)

    def missing() -> None:
        pytest.fail("this fixture needs pytest-trio: pip install pytest-trio", pytrace=False)

    return pytest.fixture(missing)


@pytest.fixture(scope="session")
def leveret_settings() -> Mapping[str, object]:
    """Settings for the brokers of the other fixtures; override it where others are wanted."""
    return {}


@_trio_fixture
async def leveret_broker(leveret_settings: Mapping[str, object]) -> AsyncIterator[Broker]:
    """A broker in memory, for a test on trio; works with `autojump_clock`."""
    from leveret.testing import broker  # noqa: PLC0415 - see above

    async with broker(settings=leveret_settings) as node_set:
        yield node_set


@_trio_fixture
async def leveret_cluster(leveret_settings: Mapping[str, object]) -> AsyncIterator[Cluster]:
    """Three nodes in memory, for a test on trio; works with `autojump_clock`."""
    from leveret.testing import cluster  # noqa: PLC0415 - see above

    async with cluster(3, settings=leveret_settings) as node_set:
        yield node_set


@_trio_fixture
async def leveret_worker(
    leveret_settings: Mapping[str, object],
) -> AsyncIterator[Callable[..., AbstractAsyncContextManager[Worker]]]:
    """What runs an app on a broker in memory, for a block: call it with the app, and enter it."""
    from leveret.testing import broker  # noqa: PLC0415 - see above
    from leveret.testing.tasks import worker  # noqa: PLC0415 - see above

    async with broker(settings=leveret_settings) as node_set:
        yield lambda app, **options: worker(app, node_set.url, **options)


@pytest.fixture
def leveret_blocking_broker(
    leveret_settings: Mapping[str, object],
) -> Iterator[blocking.Broker]:
    """A broker in a thread, on a free port: for pika, Celery, `leveret.client.blocking`."""
    from leveret.testing import blocking  # noqa: PLC0415 - see above

    with blocking.broker(settings=leveret_settings) as node_set:
        yield node_set


@pytest.fixture
def leveret_blocking_cluster(
    leveret_settings: Mapping[str, object],
) -> Iterator[blocking.Cluster]:
    """Three nodes in a thread, on free ports."""
    from leveret.testing import blocking  # noqa: PLC0415 - see above

    with blocking.cluster(3, settings=leveret_settings) as node_set:
        yield node_set
