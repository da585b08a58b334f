"""In-memory brokers for tests, which start in milliseconds and support a virtual clock.

    async def test_an_order_is_shipped(autojump_clock):
        async with broker() as b, connect(b.url) as connection:
            ...

`leveret.testing.blocking` is the same for plain tests; `leveret.pytest_plugin` has the
fixtures. See docs/guides/testing.md.
"""

try:
    from leveret.node.definitions import DefinitionsError
except ModuleNotFoundError as error:
    if error.name != "leveret.node.definitions":
        raise
    raise ModuleNotFoundError(
        "leveret.testing needs the broker, which the package leveret-client doesn't contain. "
        "Install the full package: run `pip install .` in a checkout of Leveret",
        name=__name__,
    ) from None

from .brokers import Broker, Cluster, broker, cluster

__all__ = ["Broker", "Cluster", "DefinitionsError", "broker", "cluster"]
