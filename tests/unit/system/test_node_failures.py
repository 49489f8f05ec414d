"""A client is told why the nodes have given up."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from zcluster.client.lookup import Lookup, why_silent
from zcluster.config import ClusterSpec, NodeSpec, Settings, save_spec
from zcluster.system import run_files
from zcluster.system.node_failures import why_nodes_failed
from zcluster.system.process import identify_self


@pytest.fixture
def spec(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ClusterSpec:
    """A cluster of one node that is down, whose supervisor is this process."""
    nodes = (NodeSpec("n1", 1),)
    made = ClusterSpec(
        format=1,
        name="c",
        cluster_id="c",
        settings=Settings(nodes=1),
        nodes=nodes,
        socket_directory="/s",
        directory=str(tmp_path),
    )
    save_spec(made)
    (tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path)
    run_files.write_run_file(tmp_path, identify_self("supervisor"))
    return made


@pytest.mark.parametrize("text", ["DiskFull: /data: No space left on device\n", ""])
def test_a_full_disk_is_named(spec: ClusterSpec, text: str) -> None:
    (spec.path / "run" / "n1.error").write_text(text)
    assert f"disk of {spec.directory} is full" in why_silent(spec)


def test_a_client_is_told_of_a_full_disk_while_some_node_still_runs(spec: ClusterSpec) -> None:
    (spec.path / "run" / "n1.error").touch()
    (spec.path / "run" / "n2.json").touch()
    two = msgspec.structs.replace(spec, nodes=(*spec.nodes, NodeSpec("n2", 2)))
    save_spec(two)
    assert why_silent(two) == ""
    assert "is full" in Lookup(two, 0)._why_silent()


def test_a_disk_without_room_for_the_error_file_is_full_too(spec: ClusterSpec, monkeypatch) -> None:
    assert why_nodes_failed(spec) == ""
    monkeypatch.setattr(run_files, "has_room", lambda directory: False)
    assert "is full" in why_nodes_failed(spec)


def test_the_files_of_a_stopped_cluster_are_not_believed(spec: ClusterSpec) -> None:
    (spec.path / "run" / "n1.error").write_text("Refused: damaged")
    assert "n1 cannot start" in why_nodes_failed(spec)
    run_files.remove_run_file(spec.path, "supervisor")
    assert why_nodes_failed(spec) == ""
