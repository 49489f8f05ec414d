import pytest

from tests.unit.groups import memory


@pytest.fixture
def store():
    return memory.Store()


@pytest.fixture
def client(store):
    return memory.Client(store, memory.SeparateStreams)
