import pytest


@pytest.fixture
def one(healthy):
    """A client of one node of an emptied cluster."""
    with healthy.nodes[1].client() as client:
        client.flushdb()
        yield client


@pytest.fixture
def two(healthy):
    """A client of another node."""
    with healthy.nodes[2].client() as client:
        yield client
