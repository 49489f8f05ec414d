"""A cluster keeps the variables of `up`, whichever shell replaces its supervisor."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.supervisor.conftest import pids, up_and_settled
from zcluster.admin.cluster import Cluster
from zcluster.admin.lifecycle import up
from zcluster.system import kept_variables
from zcluster.system import process as system

pytestmark = pytest.mark.medium

PRODUCTION = {"SHOP_DATABASE": "made-up-production"}
DEVELOPMENT = {"SHOP_DATABASE": "scratch", "SHOP_TOKEN": "made-up"}


def variables_of_a_new_process(cluster: Cluster) -> dict[str, str]:
    cluster.nodes["n1"].kill()
    cluster.nodes["n1"].start()
    return system.read_environment(pids(cluster)["n1"], b"SHOP_")


@pytest.mark.parametrize("cause", ["death", "upgrade", "upgrade of a cluster without nodes"])
def test_variables_change_only_by_down_and_up(home: Path, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    monkeypatch.setenv("SHOP_DATABASE", PRODUCTION["SHOP_DATABASE"])
    cluster = up_and_settled("default", {"nodes": 1, "workers": 0})
    for name, value in DEVELOPMENT.items():
        monkeypatch.setenv(name, value)
    supervisor = cluster.control.ensure()
    if cause == "death":
        supervisor.signal(signal.SIGKILL)
    else:
        if cause != "upgrade":
            cluster.nodes["n1"].kill()
        with monkeypatch.context() as patch:
            patch.setattr(system, "runs_other_installation", lambda pid: True)
            cluster.control.take_over_from_other_installation()
    assert supervisor.exited(60)
    supervisor.close()
    cluster.start("all")
    assert variables_of_a_new_process(cluster) == PRODUCTION
    files = (path for path in home.rglob("*") if path.is_file())
    assert [path for path in files if b"made-up" in path.read_bytes()] == []
    cluster.down(2)
    up("default", {})
    assert variables_of_a_new_process(cluster) == DEVELOPMENT
    cluster.down(2)


def kept_from(kind: str, variables: dict[str, str]) -> dict[str, str] | None:
    """Return what a new supervisor takes from the only survivor, which has these variables."""
    environment = {**system.child_environment(ZCLUSTER_RUN_ID="run", ZCLUSTER_PROCESS=kind), **variables}
    arguments = [sys.executable, "-S", "-c", "print(flush=True); input()"]
    with subprocess.Popen(arguments, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        kept = kept_variables.of_cluster([system.identify(child.pid, kind, "run")])
        child.communicate(b"\n")
    return kept


def test_what_was_given_to_one_process_does_not_spread() -> None:
    of_file = {kept_variables.INHERITED_VARIABLE: '{"SHOP_A": "of up", "SHOP_B": null}', "SHOP_A": "1", "SHOP_B": "2"}
    kept = kept_from("jobs", of_file)
    assert (kept["SHOP_A"], kept.keys() & {"SHOP_B", "ZCLUSTER_PROCESS"}) == ("of up", set())
    assert "AWS_SECRET_ACCESS_KEY" not in kept_from("archiver", {"AWS_SECRET_ACCESS_KEY": "made-up"})
    assert kept_from("worker", {"ZCLUSTER_RUN_ID": "of another process"}) is None


def test_only_the_installation_comes_from_the_new_shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new, shop, checkout = (tmp_path / name for name in ("old", "new", "shop", "checkout"))
    (old / "zcluster").mkdir(parents=True)
    (old / "zcluster" / "__init__.py").touch()
    (new / "library-1.dist-info").mkdir(parents=True)
    monkeypatch.setenv("PYTHONPATH", f"{checkout}:{new}")
    monkeypatch.setenv("VIRTUAL_ENV", "/new")
    kept = kept_from("replica", {"PYTHONPATH": f"{old}:{shop}", "VIRTUAL_ENV": "/old", "PATH": "/old/bin:/tools"})
    assert [path for path in map(Path, kept["PYTHONPATH"].split(":")) if path.parent == tmp_path] == [new, shop]
    assert (kept["VIRTUAL_ENV"], kept["PATH"]) == ("/new", f"{Path(sys.executable).parent}:/tools")
