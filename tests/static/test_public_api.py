"""docs/reference/python.md lists the whole public API, and the internal members of its classes stay out of `help()`."""

from __future__ import annotations

import abc
import functools
import inspect
import itertools
import pkgutil
import pydoc
import re
from pathlib import Path

import pytest

import zcluster
from tests.bin_scripts import load_script
from zcluster.api import AsyncClient

ROOT = Path(__file__).parents[2]
DOCS = load_script("docs")
REFERENCE = DOCS.public_names()
PACKAGES = ("apps", "coordination", "jobs", "objects", "streams", "testing")
NEED_EXTRAS = ("zcluster.django.", "zcluster.joblib.")
"""The names below these are not imported here. Building the site fails if one of them does not exist."""
PAGES_ON_INTERNALS = ("architecture.md", "extending.md")
OPAQUE_RESULTS = {
    *("Bounded", "Lines", "Live", "Rows", "PlainSnapshot", "QueuedAppend"),  # only passed on, displayed or awaited
    *("Event", "Figures"),  # dictionaries
    *("AsyncTasks", "ClusterSpec", "Gateway", "TaskPool"),
}
"""Public calls return these classes, but their members are not promised."""


@pytest.fixture(scope="module")
def listed() -> dict[str, object]:
    """The objects of the reference by their short names."""
    objects = {}
    for path in itertools.chain(*REFERENCE.values()):
        name = path.rpartition(".")[2]
        if path.startswith(NEED_EXTRAS):
            objects[name] = None
            continue
        objects[name] = pkgutil.resolve_name(path)
    return objects


def public_members(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")}


def result_types(value: object) -> set[str]:
    """Return the words in the return annotations of a function, or of a class's public methods and properties."""
    functions = [value]
    if inspect.isclass(value):
        functions = [getattr(value, name, None) for name in public_members(value)]
    words = set()
    for function in functions:
        annotations = getattr(getattr(function, "fget", function), "__annotations__", {})
        words.update(re.findall(r"\w+", str(annotations.get("return"))))
    return words


@pytest.mark.parametrize("package", ["zcluster", *(f"zcluster.{name}" for name in PACKAGES)])
def test_every_exported_name_is_listed(package: str, listed: dict[str, object]) -> None:
    module = pkgutil.resolve_name(package)
    for name in set(module.__all__) - {"__version__"}:
        value = getattr(module, name)
        if inspect.ismodule(value):
            assert set(value.__all__) <= set(listed)
        else:
            assert listed.get(name) is value, name


def test_every_name_that_the_guides_import_is_listed(listed: dict[str, object]) -> None:
    imported = set()
    for page in (ROOT / "docs").rglob("*.md"):
        if page.name not in PAGES_ON_INTERNALS:
            for names in re.findall(r"from zcluster[\w.]* import ([\w, ]+)", page.read_text()):
                imported.update(names.strip().split(", "))
    assert "AsyncLock" in imported
    assert imported - set(listed) == set()


def test_every_class_that_a_public_call_returns_is_listed(listed: dict[str, object]) -> None:
    classes = set()
    for path in (ROOT / "zcluster").rglob("*.py"):
        classes.update(re.findall(r"^class (\w+)", path.read_text(), re.MULTILINE))
    returned = classes & set().union(*map(result_types, listed.values()))
    assert "AsyncKV" in returned
    assert returned - set(listed) - OPAQUE_RESULTS == set()


def test_each_name_links_to_its_definition() -> None:
    for name, file in DOCS.SOURCE_LINK.findall(DOCS.PYTHON_API.read_text()):
        definition = rf"^(class|def) {name.rpartition('.')[2]}\b"
        assert re.search(definition, (ROOT / f"{file}.py").read_text(), re.MULTILINE), name


def methods_and_properties(cls: type) -> set[str]:
    """Return the public ones, without those that `cls` inherits from other libraries."""
    names = set()
    for base in cls.__mro__:
        for name, value in vars(base).items():
            is_call = inspect.isfunction(value) or isinstance(value, property | functools.cached_property)
            if is_call and base.__module__.startswith("zcluster"):
                names.add(name)
    return names & public_members(cls)


def test_a_row_that_lists_members_has_all_of_them(listed: dict[str, object]) -> None:
    rows = re.findall(r"^\| (.*) \| .* \| (`.*) \|$", DOCS.PYTHON_API.read_text(), re.MULTILINE)
    assert len(rows) > 20
    for names, members in rows:
        expected = set()
        for name in re.findall(r"(\w+)`\]", names):
            cls = listed[name]
            if inspect.isclass(cls) and not name.startswith("Async"):
                inherited = public_members(cls.__base__) if cls.__base__ in listed.values() else set()
                expected |= methods_and_properties(cls) - inherited
        assert set(re.findall(r"\w+", members)) == expected, names


def test_the_page_of_errors_has_only_errors() -> None:
    assert all(issubclass(pkgutil.resolve_name(path), zcluster.Error) for path in REFERENCE["Errors"])


def test_the_async_client_has_every_call_of_the_blocking_one() -> None:
    only_blocking = public_members(zcluster.Client) - public_members(AsyncClient)
    assert only_blocking == {"address", "aio", "closed", "pool", "spec"}


@pytest.mark.parametrize(
    ("owner", "internal", "public"),
    [
        ("Client", "for_jobs", "map_reduce"),
        ("Client", "actor_backend", "actors"),
        ("LocalCluster", "staying", "leader_name"),
        ("LocalCluster", "still_answering", "kill"),
        ("ActorFuture", "settle_error", "cancel"),
        ("Lease", "renew_at", "alive"),
        ("apps.Application", "launch", "drain"),
        ("streams.Stream", "backend", "append"),
    ],
)
def test_help_omits_internals_that_still_exist(owner: str, internal: str, public: str) -> None:
    cls = pkgutil.resolve_name(f"zcluster.{owner}")
    shown = re.findall(r"^ \|  (\w+)", pydoc.plaintext.document(cls), re.MULTILINE)
    assert public in shown
    assert internal not in shown
    assert hasattr(cls, internal)


def test_a_class_that_hides_internals_can_be_mixed_with_an_abstract_one() -> None:
    class Mixed(zcluster.Client, abc.ABC):
        pass

    assert isinstance(object.__new__(Mixed), zcluster.Client)
