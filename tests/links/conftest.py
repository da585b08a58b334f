from tests.support.drops import no_unexpected_drops  # noqa: F401 - a fixture
