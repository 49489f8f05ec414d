"""All that a command or a call has acknowledged survives a power cut; docs/operations.md has the list.

A later sync can hide a missing one. So `acknowledge` also compares the files with their synced state after each step.
A new kind of file therefore fails these tests until it is synced, or listed here.
"""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from tests.e2e.power import program
from tests.e2e.power.machine import Machine
from tests.e2e.power.program import command
from tests.polling import until
from tests.skips import needs_proc

pytestmark = needs_proc

DISPENSABLE = (
    *("run/*", "logs/*", "*lock", "marks", ".create", "__pycache__"),
    *(".planting-*", ".zcluster-mapreduce-*", "archive-????????????????.json", ".archive-*"),
)
"""Run files, logs and locks; temporary directories, which the next command removes; the archiver's reports."""
IN_THE_BACKGROUND = ("wal/*", "checkpoints/*", "files", "witness/*", "archiver", "vault/[!.]*", "vault/.incoming*")
"""These change between commands too, so only what comes back after a cut can show that they were synced."""
SHOP = "import zcluster\n\n@zcluster.job\ndef send():\n    pass\n"


@pytest.fixture
def machine(tmp_path):
    with closing(Machine(tmp_path / "disk")) as machine:
        yield machine


def acknowledge(machine, function, *arguments):
    machine.call(function, *arguments)
    unsynced = machine.unsynced(DISPENSABLE + IN_THE_BACKGROUND)
    assert unsynced == [], f"{function.__name__}{arguments} has not synced {unsynced}"
    assert machine.named_too_early == []


@pytest.mark.small(guide="testing.md")
def test_log_votes_checkpoints_and_streams_survive(machine):
    (machine.root / "settings.toml").write_text('stream_segment_bytes = 65536\ncheckpoint_bytes = "1G"')
    machine.write_back()
    acknowledge(machine, command, "up --nodes 3 --workers 0 --config settings.toml")
    machine.call(program.append_records)
    machine.call(command, "verify")
    machine.call(command, "checkpoint")
    files = {path: path.read_bytes() for path in machine.home.glob("default/data/*/[cf]*/*")}
    assert {path.parent.name for path in files} == {"checkpoints", "files"}
    machine.call(program.fill_a_log_segment)
    written = machine.call(program.put_side_by_side, "key/", 40, 60)
    before = machine.call(program.nodes)
    assert machine.named_too_early == []
    machine.stall()
    written += machine.call(program.put_side_by_side, "key/late", 4, 0.2)

    machine.cut_power()

    assert [path for path, content in files.items() if not path.exists() or path.read_bytes() != content] == []
    machine.call(command, "up")
    assert len(written) == 40
    assert machine.call(command, "keys key/").split() == sorted(written)
    assert machine.call(program.has_records)
    for old, new in zip(before, machine.call(program.nodes), strict=True):
        assert new["term"] > old["term"]
        assert new["incarnation"] > old["incarnation"]
        assert not (new["damage"] or new["older_copy"] or new["suspect"])


def state_of_the_log(machine):
    return json.loads(machine.call(command, "recover --json"))["nodes"][0]["state"]


@pytest.mark.small(guide="testing.md")
def test_buffered_log_loses_only_its_unsynced_end_and_knows_a_power_cut_from_a_kill(machine):
    acknowledge(machine, command, "up --nodes 1 --workers 0 --durability buffered")
    machine.call(program.put_side_by_side, "key/early", 1, 60)
    until(lambda: machine.call(program.nodes)[0]["unsynced_bytes"] == 0)
    machine.stall()
    machine.call(program.put_side_by_side, "key/late", 1, 1)

    machine.cut_power(keep_names=True)

    assert state_of_the_log(machine) == "suspect"
    machine.call(command, "up")
    assert machine.call(command, "keys key/") == "key/early0"
    machine.call(command, "kill n1")
    machine.call(command, "down")
    assert state_of_the_log(machine) == "sound"


@pytest.mark.parametrize("keep_names", [False, pytest.param(True, marks=pytest.mark.deep)])
@pytest.mark.medium(guide="testing.md")
def test_settings_secrets_deployments_actors_and_output_survive(machine, keep_names):
    for module in ("shop", "retired"):
        (machine.root / f"{module}.py").write_text(SHOP)
    machine.write_back()
    acknowledge(machine, command, "up --nodes 1 --workers 0 --transport tcp")
    acknowledge(machine, command, "scale --workers 1")
    acknowledge(machine, program.create_actor, "ended")
    acknowledge(machine, command, "deploy retired")
    machine.write_back()
    acknowledge(machine, command, "actors end ended")
    acknowledge(machine, command, "undeploy retired")
    acknowledge(machine, program.create_actor, "kept")
    acknowledge(machine, command, "config set verify_seconds 77")
    acknowledge(machine, command, "metrics --scrape-config")
    acknowledge(machine, command, "tokens add web --read kv/")
    acknowledge(machine, command, "deploy shop")
    acknowledge(machine, command, "jobs enqueue shop:send --id tomorrow --delay 1d")
    acknowledge(machine, program.schedule)
    acknowledge(machine, program.count_words, "new/words/out")
    acknowledge(machine, program.write_result, "result")
    paths = [machine.home / "default" / name for name in ("metrics-secret", "keys/cluster.key")]
    paths += [machine.root / name for name in ("new/words/out/part-00000", "result")]
    contents = [path.read_bytes() for path in paths]

    machine.cut_power(keep_names=keep_names)

    machine.call(command, "up")
    assert [path.read_bytes() for path in paths] == contents
    assert machine.call(command, "config get verify_seconds") == "77"
    assert machine.call(program.actors) == {"kept": 4}
    assert "web" in machine.call(command, "tokens")
    assert machine.call(program.modules) == ["shop"]
    assert "tomorrow" in machine.call(command, "jobs list")
    assert machine.call(program.schedules) == ["yearly"]


@pytest.mark.medium(guide="testing.md")
def test_backups_archives_restores_and_removals_survive(machine):
    acknowledge(machine, command, "up --nodes 1 --workers 0")
    acknowledge(machine, command, "config set archive mount/shop/vault")
    machine.call(command, "put invoice sent")
    acknowledge(machine, command, "backup monday.zb")
    machine.call(command, "put invoice paid")
    acknowledge(machine, command, "down")
    acknowledge(machine, command, "config set archive ''")
    acknowledge(machine, command, "down --purge")
    acknowledge(machine, command, "-c monday restore monday.zb")
    acknowledge(machine, program.purge_local_cluster, "local")

    machine.cut_power()

    assert not (machine.home / "default").exists()
    machine.call(command, "-c monday up")
    assert machine.call(command, "-c monday get invoice") == "sent"
    machine.call(command, "-c monday restore mount/shop/vault --keys invoice")
    assert machine.call(command, "-c monday get invoice") == "paid"


@pytest.mark.medium(guide="testing.md")
def test_changes_of_members_and_a_recovery_survive(machine):
    acknowledge(machine, command, "up --nodes 1 --workers 0 --engine paxos")
    machine.call(command, "put invoice paid")
    acknowledge(machine, command, "scale 2")
    acknowledge(machine, command, "scale 1")
    acknowledge(machine, command, "down")
    acknowledge(machine, program.place_data, "postgresql:///never-opened")
    acknowledge(machine, program.place_data, "")
    acknowledge(machine, command, "recover --force-new n1")
    acknowledge(machine, command, "scale 2")

    machine.cut_power()

    machine.call(command, "up")
    assert [len(node["voters"]) for node in machine.call(program.nodes)] == [2, 2]
    assert machine.call(command, "get invoice") == "paid"
    assert len(list(machine.home.glob("*/cluster.json"))) == 2, "the former directory is kept"
