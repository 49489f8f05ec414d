"""`archive --changes` lists exactly the changes that took effect, and names the entries that it cannot see."""

from __future__ import annotations

import json
import shlex
import tracemalloc

import pytest
from click.testing import CliRunner

from tests.unit.admin.archive.generated import LEASE, Generated
from tests.unit.admin.archive.recorder import Recorder
from zcluster.admin.archive.changes import Change
from zcluster.admin.archive.history import time_text
from zcluster.base import wire
from zcluster.cli.data import archive_changes
from zcluster.cli.main import root
from zcluster.cli.shared.app import App


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))


def run(archive, *words, code=0):
    done = CliRunner().invoke(root, ["archive", str(archive.root), *words])
    assert done.exit_code == code, done.output
    return done


def listed(archive, prefix, *words, code=0):
    """Return the changes, and the gaps' limits. The order within one entry is not compared."""
    printed = json.loads(run(archive, "--json", "--changes", prefix, *words, code=code).stdout)
    changes = [(one["index"], one["time"], one["operation"], one["key"]) for one in printed["changes"]]
    assert changes == sorted(changes, key=lambda change: change[0])
    return sorted(changes), [(gap["after_index"], gap["last_index"]) for gap in printed["gaps"]]


def expected(archive, prefix, is_wanted=lambda index, time_ms: True):
    return sorted(
        (index, time_text(time_ms), operation, key)
        for index, time_ms, operation, key in archive.changes
        if key.startswith(prefix) and is_wanted(index, time_ms)
    )


def generated(tmp_path, seed=0, bases=3, entries=60):
    archive = Generated(tmp_path / "archive", seed)
    for _ in range(bases):
        archive.base()
        archive.generate(entries)
    return archive


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.medium
def test_changes_are_those_of_the_oracle(tmp_path, seed):
    archive = generated(tmp_path, seed, entries=80)
    assert {change[2] for change in archive.changes} == {"put", "delete", "expire"}
    for prefix in ("", "users/"):
        assert listed(archive, prefix) == (expected(archive, prefix), [])
    since, until = sorted(archive.rng.choice(archive.changes)[1] for _ in range(2))
    within = expected(archive, "user", lambda _, time_ms: since <= time_ms <= until)
    assert listed(archive, "user", "--since", time_text(since), "--until", time_text(until)) == (within, [])


@pytest.mark.medium
def test_a_time_that_the_clock_showed_twice_lists_both(tmp_path):
    archive = generated(tmp_path, bases=2)
    until = archive.now_ms + 100
    archive.now_ms += 600_000
    archive.generate(5)
    archive.base()
    archive.now_ms -= 600_000
    archive.generate(30)
    within = expected(archive, "", lambda _, time_ms: time_ms <= until)
    assert listed(archive, "", "--until", time_text(until)) == (within, [])


@pytest.mark.medium
def test_the_end_of_a_lease_is_an_expiry(tmp_path):
    archive = Recorder(tmp_path / "archive")
    archive.write([wire.OP_GRANT, LEASE, 1000], [wire.OP_PUT_LEASE, "held", b"", LEASE])
    archive.base()
    archive._add_frame(wire.leader_frame([[wire.OP_EXPIRE, LEASE, 0]]))
    archive.log()
    assert [change[2:] for change in listed(archive, "")[0]] == [("expire", "held")]
    assert "restore" not in run(archive, "--changes", "held").stderr


@pytest.mark.medium
def test_a_delete_that_overflows_the_stores_history_is_listed_whole(tmp_path, monkeypatch):
    for bound in ("BYTES_MIN", "BYTES_MAX"):
        monkeypatch.setattr(f"zcluster.machines.kv.state.{bound}", 1000)
    archive = Generated(tmp_path / "archive", 0)
    archive.commands(*([wire.OP_PUT, f"k{number}", bytes(40_000)] for number in range(40)))
    archive.base()
    revision = archive.machine.kv.revision
    archive.commands([wire.OP_DELETE_PREFIX, "k"])
    assert archive.machine.kv.changes.first > revision
    assert [change[2] for change in listed(archive, "k")[0]] == ["delete"] * 40


@pytest.mark.medium
def test_gaps_are_named_with_their_entries(tmp_path):
    archive = generated(tmp_path, bases=1)
    first_end = archive.applied.index
    archive.gap()
    archive.generate(10)
    archive.base()
    base = archive.applied.index
    archive.generate(20)
    second_end, second_end_ms = archive.applied.index, archive.now_ms
    archive.gap()
    archive.generate(5)
    known = expected(archive, "", lambda index, _: index <= first_end or base < index <= second_end)
    assert listed(archive, "") == (known, [(first_end, base), (second_end, None)])
    assert listed(archive, "", "--since", time_text(second_end_ms))[1] == [(second_end, None)]
    assert f"the changes after entry {first_end} " in run(archive, "--changes", "").stderr


@pytest.mark.medium
def test_a_lost_object_hides_only_what_a_gap_names(tmp_path):
    archive = generated(tmp_path, entries=15)
    first_base, *later_bases = sorted(archive.root.glob("*/*/base/*"))
    for path in [first_base, *archive.root.glob("*/*/log/*")]:
        intact = path.read_bytes()
        path.unlink()
        changes, ((after, last),) = listed(archive, "", code=8)
        assert last in (None, *(base.index for base in archive.head.bases))
        hidden = range(after + 1, (last or archive.applied.index) + 1)
        assert changes == [change for change in expected(archive, "") if change[0] not in hidden]
        path.write_bytes(intact)
    later_bases[-1].unlink()
    since = archive.now_ms - 10
    within = expected(archive, "", lambda _, time_ms: time_ms >= since)
    assert listed(archive, "", "--since", time_text(since), code=8) == (within, [])


def suggested(archive, prefix):
    lines = run(archive, "--changes", prefix).stderr.splitlines()
    commands = [shlex.split(line) for line in lines if " --index " in line]
    return [(int(words[words.index("--index") + 1]), "--only-missing" in words) for words in commands]


@pytest.mark.medium
def test_text_has_one_line_for_a_change(tmp_path):
    archive = generated(tmp_path, bases=1)
    done = run(archive, "--changes", "users/")
    assert len(done.stdout.splitlines()) == len(expected(archive, "users/")) and "\x1b" not in done.output


@pytest.mark.parametrize("puts_max", [1, 100])
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.medium
def test_the_suggested_commands_give_each_deleted_key_its_last_value(tmp_path, monkeypatch, seed, puts_max):
    monkeypatch.setattr("zcluster.admin.archive.changes._PUTS_MAX", puts_max)
    archive = Generated(tmp_path / "archive", seed)
    archive.base()
    last = {}
    for number in range(30):
        key = f"k{archive.rng.randrange(6)}"
        if archive.rng.random() < 0.5:
            last[key] = b"%d" % number
            archive.commands([wire.OP_PUT, key, last[key]])
        else:
            archive.commands([wire.OP_DELETE, key])
    *for_deletions, for_puts = suggested(archive, "k")
    values = archive.oracle.values
    for index, only_missing in for_deletions:
        assert only_missing
        values = archive.states[index][0] | values
    assert values == last
    assert for_puts == (archive.changes[0][0] - 1, False)


@pytest.mark.medium
def test_a_loop_of_deletions_needs_one_command_and_churn_gets_none(tmp_path):
    archive = Generated(tmp_path / "archive", 0)
    archive.commands(*([wire.OP_PUT, f"it's {number}", b""] for number in range(12)))
    archive.base()
    before = archive.applied.index
    for number in range(12):
        archive.commands([wire.OP_DELETE, f"it's {number}"], [wire.OP_PUT, "churn", b""])
        archive.commands([wire.OP_DELETE, "churn"])
    assert suggested(archive, "it's ") == [(before, True)]
    assert suggested(archive, "churn") == []


def test_a_listing_of_puts_says_how_to_undo_only_the_later_ones(tmp_path):
    archive = generated(tmp_path, bases=1, entries=1)
    archive.commands([wire.OP_PUT, "price", b"right"])
    archive.commands([wire.OP_PUT, "price", b"wrong"])
    assert "index minus 1" in run(archive, "--changes", "price").stderr


def test_a_suggested_prefix_keeps_its_control_characters(tmp_path):
    archive = generated(tmp_path, bases=1, entries=1)
    archive.commands([wire.OP_PUT, "a'\n", b""])
    assert r"--keys=$'\141\047\012'" in run(archive, "--changes", "a'\n").stderr


@pytest.mark.parametrize(
    "words",
    [
        "--since 1h",
        "--changes a --verify",
        "--changes a --since noon",
        "--changes a --since 1h --until 2h",
        "--changes a --history none",
    ],
)
def test_senseless_options_are_refused(tmp_path, words):
    run(generated(tmp_path, bases=1, entries=1), *words.split(), code=2)


@pytest.mark.medium
def test_changes_are_not_held_in_memory(tmp_path):
    app = App()
    app.json = True
    with open(tmp_path / "spool", "wb") as spool:
        output = archive_changes._Output(app, spool)
        tracemalloc.start()
        try:
            for index in range(2000):
                output.add(Change(index, 0, "put", f"{index:1000}"))
            held_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert held_bytes < spool.tell() / 10
