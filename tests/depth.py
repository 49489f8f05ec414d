"""How much the tests do, and which random choices they make. Also a pytest plugin, for the `deep` marker.

The default run, at depth 1, tests every promise and takes minutes. A deep run (`bin/test --deep`, or any
ZCLUSTER_TEST_DEPTH above 1) multiplies every loop over seeds, histories, crash states or kills, puts ten times the
load on clusters, and adds the variants that are marked `deep`:

    @pytest.mark.deep                           only in a deep run; another test must cover the same promise
    @pytest.mark.deep(keep=["flipped-raft"])    the cases with these ids always run, the others only in a deep run

`pytest -m deep` runs the variants alone, and a case that is named by its full id always runs.

A commit runs the same tests on any day: whatever a test draws at random comes from `SEED`.
"""

from __future__ import annotations

import os
from typing import Final

import pytest

DEPTH: Final = int(os.environ.get("ZCLUSTER_TEST_DEPTH", "1"))
SEED: Final = int(os.environ.get("ZCLUSTER_TEST_SEED", "1"))
PACE_S: Final = 0.03 if DEPTH == 1 else 0.003
"""The pause between the operations of a caller that keeps a cluster busy in the background of a test."""


def deep(count: int) -> int:
    """Scale `count`, the size of a loop in the default run, by the depth."""
    return count * DEPTH


def pytest_generate_tests(metafunc):
    """Refuse a `keep` on a test without parameters, which would drop the whole test from the default run."""
    marker = metafunc.definition.get_closest_marker("deep")
    if marker and marker.kwargs.get("keep") and not metafunc.definition.get_closest_marker("parametrize"):
        pytest.fail(f"{metafunc.definition.nodeid}: deep(keep=...) needs a parametrized test", pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Take the `deep` marker off the kept cases of a test, and check that each of them exists."""
    cases = yield
    if not isinstance(cases, list) or not cases or not isinstance(cases[0], pytest.Function):
        return cases
    marker = cases[0].get_closest_marker("deep")
    kept = set(marker.kwargs.get("keep", ())) if marker else set()
    if kept and (unknown := kept - {case.callspec.id for case in cases}):
        pytest.fail(f"{cases[0].originalname} has no case {sorted(unknown)} to keep", pytrace=False)
    for case in cases if kept else ():
        if case.callspec.id in kept:
            case.own_markers.remove(marker)
    return cases


def pytest_collection_modifyitems(config, items):
    if DEPTH > 1 or "deep" in config.option.markexpr:
        return
    named = {argument.rpartition("::")[2] for argument in config.args}
    variants = {item for item in items if item.get_closest_marker("deep") and item.name not in named}
    config.hook.pytest_deselected(items=list(variants))
    items[:] = [item for item in items if item not in variants]
