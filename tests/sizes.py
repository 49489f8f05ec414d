"""A pytest plugin for the sizes of tests. CONTRIBUTING.md has the table of which command runs which size.

A test has the size of its own marker, else that of its module's, else that of its folder:

    @pytest.mark.small                          all its cases
    @pytest.mark.small(only=["script-9"])       the cases with these ids
    @pytest.mark.medium(guide="jobs.md")        it also shows this guide's feature at work
    @pytest.mark.deep                           only in a deep run; another test must cover the same promise
    @pytest.mark.deep(keep=["flipped-raft"])    all cases but these

Without a marker, a test is small in tests/unit, medium in tests/sim and tests/crash, and large elsewhere. Beyond that:

* About ten tests with real clusters are small. A module with small tests may import only the packages of the `test`
  extra; give any other unit module `pytestmark = pytest.mark.medium`.
* A unit test is medium if it takes over 0.05 s. One that guards consensus, storage, the node or tasks may take 0.2 s.
* A new feature gets one cheap end-to-end test, marked `medium(guide="its-page.md")`. The chosen tests of each adapter,
  those that mutants name, and the manual's programs are medium too.
* A scenario runs on real processes once, and its further variants are deep.

`--size=medium` keeps the tests up to that size. Without the option, only the deep ones are left out, unless they
are named by their full ids. `pytest -m deep` runs those alone.
"""

from __future__ import annotations

import re

import pytest

from tests.depth import DEPTH

SIZES = ("small", "medium", "large", "deep")
SIZE_OF_FOLDER = {"tests/unit/": "small", "tests/sim/": "medium", "tests/crash/": "medium"}
MODULE_MARKER = re.compile(rf"^pytestmark = .*\bpytest\.mark\.({'|'.join(SIZES)})\b", re.MULTILINE)


def pytest_addoption(parser):
    parser.addoption("--size", choices=SIZES[:-1], help="only the tests of this size and the smaller ones")


def size_of_folder(path: str) -> str:
    for folder, size in SIZE_OF_FOLDER.items():
        if path.startswith(folder):
            return size
    return "large"


def size_of(item) -> str:
    if item.get_closest_marker("deep"):
        return "deep"
    for node in reversed(item.listchain()):
        if sizes := [marker.name for marker in node.own_markers if marker.name in SIZES]:
            return min(sizes, key=SIZES.index)
    return size_of_folder(item.nodeid)


def sizes_up_to(size: str) -> tuple[str, ...]:
    return SIZES[: SIZES.index(size) + 1]


def pytest_ignore_collect(collection_path, config):
    """Import no module that has only larger tests. That would take time, and it may need the `dev` extra."""
    if not config.option.size or not collection_path.match("test_*.py"):
        return None
    text = collection_path.read_text()
    if marker := MODULE_MARKER.search(text):
        default = marker[1]
    else:
        default = size_of_folder(collection_path.relative_to(config.rootpath).as_posix())
    if any(size == default or f"pytest.mark.{size}" in text for size in sizes_up_to(config.option.size)):
        return None
    return True


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Take each marker off the cases that it does not mean, and check that the cases that it names exist."""
    cases = yield
    if not isinstance(cases, list) or not cases or not isinstance(cases[0], pytest.Function):
        return cases
    for marker in [marker for marker in cases[0].own_markers if marker.name in SIZES]:
        named = set(marker.kwargs.get("only") or marker.kwargs.get("keep") or ())
        if not named:
            continue
        by_id = {case.callspec.id: case for case in cases if hasattr(case, "callspec")}
        if unknown := named - by_id.keys():
            pytest.fail(f"{cases[0].originalname} has no case {sorted(unknown)}", pytrace=False)
        for name in by_id.keys() - named if "only" in marker.kwargs else named:
            by_id[name].own_markers.remove(marker)
    return cases


def pytest_collection_modifyitems(config, items):
    if config.option.size:
        left_out = {item for item in items if size_of(item) not in sizes_up_to(config.option.size)}
    elif DEPTH > 1 or "deep" in config.option.markexpr:
        return
    else:
        named = {argument.rpartition("::")[2] for argument in config.args}
        left_out = {item for item in items if size_of(item) == "deep" and item.name not in named}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
