"""Rules about which modules may do what, and about the tests that the manual's guides need."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from tests.bin_scripts import ROOT, import_from_bin

PACKAGE = ROOT / "zcluster"


def calls_and_imports() -> Iterator[tuple[str, str]]:
    """(file, what) for each attribute that is called or set, and each module that is imported, in the package."""
    for path in sorted(PACKAGE.rglob("*.py")):
        name = str(path.relative_to(PACKAGE))
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
                yield name, f"{node.func.attr}()"
            elif isinstance(node, ast.Attribute):
                yield name, node.attr
            elif isinstance(node, ast.Import):
                yield from ((name, f"import {alias.name}") for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                yield from ((name, f"import {node.module}.{alias.name}") for alias in node.names)


@pytest.mark.shows(mistake="a reused identity is refused, or routes to the wrong one")
@pytest.mark.shows(mistake="zmq.asyncio on a hot path")
def test_sockets_are_made_in_one_place() -> None:
    """One place knows the options. A name of one's own would be refused, or routed wrongly, after a crash; zmq.asyncio
    costs several times a plain socket."""
    found = list(calls_and_imports())
    makers = {name for name, what in found if what == "socket()"}
    plain = {
        "system/ports.py",
        "admin/deploying/shared_descriptors.py",
        "host/platform/peers.py",
        "multiprocessing/_direct/worker.py",
        "tasks/worker/runner.py",
        "tasks/worker/runner_process.py",
    }  # not ZeroMQ's
    assert makers == {"transport/sockets.py"} | plain
    assert [
        name for name, what in found if what in ("IDENTITY", "ROUTING_ID", "routing_id", "setsockopt_string()")
    ] == []
    assert [name for name, what in found if what.startswith("import zmq.asyncio")] == []
    forks = {name for name, what in found if what in ("fork()", "forkpty()")}
    assert forks == {
        "bench/processes.py",  # in a launcher that has no socket
        "cli/shared/lock_processes.py",
        "host/platform/linux.py",
        "host/platform/portable/exits.py",
        "supervisor/children.py",  # through `system.forking`, before the supervisor has a socket
        "system/forking.py",
        "tasks/worker/fork_safety.py",
        "tasks/worker/fork_server.py",
        "tasks/worker/zygote.py",
    }  # their children use no inherited ZeroMQ socket
    # One spawns, one uses pipes, one looks for an import's children, and the others carry a program's settings over.
    users = {name for name, what in found if what.startswith("import multiprocessing")}
    carriers = {f"tasks/shipping/{name}.py" for name in ("description", "namespace", "pickling/multiprocessing")}
    carriers |= {"tasks/worker/runner.py", "tasks/worker/startup.py"}
    carriers |= {"tasks/shipping/calls.py"}  # the pool's types
    carriers |= {"executor.py", "tasks/worker/spawned.py", "tasks/worker/spawner.py"}  # `import_script`
    carriers |= {"host/guest/modules.py"}  # whether there is a script to import
    users = {name for name in users if not name.startswith(("multiprocessing/", "futures/"))}
    observer = "adapters/dask.py"  # it only asks whether this process is a starting worker
    assert users == {"sim/prove.py", "bench/processes.py", "admin/deploying/job_program.py", observer, *carriers}


def test_no_other_module_uses_private_names_of_cloudpickle() -> None:
    pattern = re.compile(r"from cloudpickle import|cloudpickle\.(_|cloudpickle)")
    assert [file.name for file in PACKAGE.rglob("*.py") if pattern.search(file.read_text())] == [
        "cloudpickle_internals.py"
    ]


def test_every_module_that_calls_itself_pure_is_held_to_it() -> None:
    contracts = import_from_bin("tables.layout").CONTRACTS
    (held,) = [c["source_modules"] for c in contracts if c["name"].startswith("pure modules")]
    loose = []
    for path in sorted((ROOT / "zcluster").rglob("*.py")):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        opening = re.match(r'"""(.*?)"""', path.read_text(), re.DOTALL)
        said = opening and re.search(r"(?:^|[.;] )(?:[Pp]ure|PURE)[.:;]", opening[1])
        if said and path.name != "__init__.py" and not any(f"{name}.".startswith(f"{one}.") for one in held):
            loose.append(name)
    assert loose == ["zcluster.chaos.schedule"], "which makes its own seeded generator, and nothing else"


def test_ci_has_an_end_to_end_test_for_every_guide() -> None:
    guides = (ROOT / "docs" / "README.md").read_text().partition("\n## Help\n")[0]
    pages = set(re.findall(r"^\| \[.*?\]\((?:\w+/)?([\w-]+\.md)\)", guides, re.MULTILINE))
    marker = re.compile(r'^@pytest\.mark\.(?:small|medium)\([^)]*guide="(.+?)"', re.MULTILINE)
    shown = {guide for path in ROOT.glob("tests/**/test_*.py") for guide in marker.findall(path.read_text())}
    assert pages
    assert pages <= shown <= {page.name for page in ROOT.glob("docs/**/*.md")}
