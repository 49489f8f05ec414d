"""All backends keep the same promises, or say which one they cannot keep."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

import zcluster
from tests.adapters import job_promises, stream_promises  # noqa: F401  (they add to PROMISES)
from tests.adapters.promises import JOBS, POOLS, PROMISES, STORES, STREAMS, Promise, table

CASES = sorted(((backend, promise) for promise in PROMISES for backend in promise.backends), key=lambda case: case[0])


@pytest.mark.parametrize(("backend", "promise"), CASES, ids=[f"{e}-{p.check.__name__}" for e, p in CASES])
def test_backend_keeps_promise(backend: str, promise: Promise, connect: Callable[[str], zcluster.Client]) -> None:
    client = connect(backend)
    if backend in promise.refused:
        with pytest.raises(zcluster.NotSupported):
            promise.check(client)
    else:
        promise.check(client)


@pytest.mark.parametrize("backends", [STORES, POOLS, JOBS, STREAMS], ids=["store", "tasks", "jobs", "streams"])
def test_table_in_the_docs_is_made_from_the_promises(backends: tuple[str, ...]) -> None:
    page = (Path(__file__).parents[2] / "docs" / "adapters.md").read_text()
    assert table(backends) in page, f"put this into docs/adapters.md:\n{table(backends)}"
