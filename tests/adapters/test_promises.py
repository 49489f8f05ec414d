"""All engines keep the same promises, or say which one they cannot keep."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

import zcluster
from tests.adapters.promises import POOLS, PROMISES, STORES, Promise, table

CASES = sorted(((engine, promise) for promise in PROMISES for engine in promise.engines), key=lambda case: case[0])


@pytest.mark.parametrize(("engine", "promise"), CASES, ids=[f"{e}-{p.check.__name__}" for e, p in CASES])
def test_engine_keeps_promise(engine: str, promise: Promise, connect: Callable[[str], zcluster.Client]) -> None:
    client = connect(engine)
    if engine in promise.refused:
        with pytest.raises(zcluster.NotSupported):
            promise.check(client)
    else:
        promise.check(client)


@pytest.mark.parametrize("engines", [STORES, POOLS], ids=["store", "tasks"])
def test_table_in_the_docs_is_made_from_the_promises(engines: tuple[str, ...]) -> None:
    page = (Path(__file__).parents[2] / "docs" / "engines.md").read_text()
    assert table(engines) in page, f"put this into docs/engines.md:\n{table(engines)}"
