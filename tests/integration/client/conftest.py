from tests.unit.client.conftest import cluster
from tests.unit.client.test_channel import echo, endpoint
from tests.unit.client.test_shared_state import kv

__all__ = ["cluster", "echo", "endpoint", "kv"]
