"""The fixtures of the client's unit tests."""

from tests.unit.client.conftest import cluster, echo, endpoint, kv

__all__ = ["cluster", "echo", "endpoint", "kv"]
