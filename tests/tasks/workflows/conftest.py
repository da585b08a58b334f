import pytest


@pytest.fixture
def done():
    """The steps that were done, in their order."""
    return []
