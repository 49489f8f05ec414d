"""A restore from an archive gives the state after exactly one entry, or an error that says what can be restored."""

from __future__ import annotations

import random
import re
import tempfile
import threading
import tracemalloc
from datetime import datetime
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tests.unit.admin.archive.recorder import HISTORY, START_MS, Recorder
from zcluster.admin.archive import format as layout
from zcluster.admin.archive import reading, retention
from zcluster.admin.archive.directory import DirectoryTarget
from zcluster.admin.archive.history import Moment, time_text
from zcluster.admin.archive.replay import Source, replayed
from zcluster.admin.archive.verification import check_beside_retention, verify
from zcluster.admin.restoring.restore import check_backup, seed_from_archive
from zcluster.base.wire import OP_DELETE, OP_PUT
from zcluster.cli.main import root
from zcluster.errors import DamagedBackup, FormatTooNew, InvalidInput
from zcluster.gateway import tokens
from zcluster.machines.streams.operations import TRIM
from zcluster.node.first_revision import JUMP

PUT = [OP_PUT, "key", b"value"]


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))


@pytest.fixture
def archive(tmp_path):
    """Two bases with logs, a gap, and a third base with logs. The second base lies in the middle of a log."""
    archive = Recorder(tmp_path / "archive")
    archive.base()
    archive.work(3)
    archive.write(PUT)
    archive.base()
    archive.work(2)
    archive.write(PUT)
    archive.write(PUT)
    archive.gap()
    archive.base()
    archive.work(2)
    archive.write([TRIM.code, "orders", 4, 0])
    archive.work(2)
    return archive


def restore(archive, warn=pytest.fail, **choice):
    """Replay, compare with the recorded state, and return the manifest."""
    with replayed(Moment(str(archive.root), **choice), archive.root.parent, warn=warn) as (seed, manifest):
        assert seed.machine.state_hash() == archive.hashes[manifest.index]
        assert manifest.created_ms == archive.times[manifest.index]
        for file in seed.files:
            assert seed.read_file(file)(0, file.size_bytes) == b"".join(archive.files[file])
        return manifest


def ranges(archive):
    return reading.read_histories(archive.target)[0].ranges()


def problems(archive):
    (history,) = reading.read_histories(archive.target)
    return verify(Source(archive.target, history, archive.root.parent, reading.silent))


@pytest.mark.medium
def test_every_entry_and_time_is_restored_exactly(archive):
    assert restore(archive).files
    for span in ranges(archive):
        for index in range(span.first_index, span.last_index + 1):
            assert restore(archive, entry=index).index == index
        for at_ms in range(span.first_ms, span.last_ms + 1, 5):
            expected = max(index for index, time_ms in archive.times.items() if time_ms <= at_ms)
            assert restore(archive, at_ms=at_ms).index == expected
    assert problems(archive) == []


def test_moments_outside_the_ranges_are_refused_with_the_limits(archive):
    first, second = ranges(archive)
    for place, choice in [
        ("before the start", {"at_ms": first.first_ms - 1}),
        ("in a gap", {"at_ms": first.last_ms + 1}),
        ("in a gap", {"entry": first.last_index + 1}),
        ("after the end", {"at_ms": second.last_ms + 1}),
    ]:
        with pytest.raises(InvalidInput, match=place) as refused:
            restore(archive, **choice)
        assert time_text(first.last_ms) in str(refused.value) and time_text(second.first_ms) in str(refused.value)


def damaged(kind, data, others, rng):
    place = rng.randrange(len(data))
    return {
        "empty": b"",
        "truncated": data[:place],
        "extended": data + b"x",
        "flipped": data[:place] + bytes([data[place] ^ 1 << rng.randrange(8)]) + data[place + 1 :],
        "swapped": rng.choice(others).read_bytes(),
    }[kind]


def follow_advice(archive, message):
    if re.search("No (earlier )?time can be restored", message):
        return
    index, time = re.search(r"\(entry (\d+)\):\n.* --at (\S+)$", message).groups()
    at_ms = round(datetime.fromisoformat(time).timestamp() * 1000)
    assert restore(archive, reading.silent, at_ms=at_ms).index == int(index)


@pytest.mark.parametrize("kind", ["missing", "empty", "truncated", "extended", "flipped", "swapped"])
@pytest.mark.medium
def test_damage_to_any_object_is_named_with_a_time_that_works(archive, kind):
    rng = random.Random(kind)
    paths = sorted(path for path in archive.root.rglob("*") if path.is_file())
    entries = [archive.head.bases[1].index - 1, ranges(archive)[0].last_index, None]
    for path in paths:
        intact = path.read_bytes()
        path.unlink()
        if kind != "missing":
            others = [other for other in paths if other != path and other.is_relative_to(path.parent)]
            path.write_bytes(damaged(kind, intact, others, rng))
        told = []
        for entry in entries:
            try:
                assert restore(archive, told.append, entry=entry).index == (entry or archive.applied.index)
            except DamagedBackup as error:
                told.append(str(error))
                follow_advice(archive, str(error))
        for messages in (told, problems(archive)):
            assert messages and all(str(path) in message for message in messages)
        path.write_bytes(intact)


@pytest.mark.medium
def test_a_log_of_a_diverged_copy_is_never_applied(archive):
    for path in archive.root.glob("*/*/log/*"):
        intact = path.read_bytes()
        log = layout.decode_log(str(path.relative_to(archive.root)), intact)
        path.write_bytes(layout.encode_log(replace(log, entries=[replace(one, epoch=9) for one in log.entries])))
        with pytest.raises(DamagedBackup, match=path.name) as refused:
            restore(archive, entry=log.entries[-1].index)
        follow_advice(archive, str(refused.value))
        path.write_bytes(intact)


@pytest.mark.medium
def test_objects_that_the_head_does_not_name_yet_are_restored(archive):
    archive.update(bases=archive.head.bases[:1], chains=archive.head.chains[:1])
    assert restore(archive).index == archive.applied.index
    hole = sorted(archive.root.glob("*/*/log/*"))[-2]
    hole.unlink()
    with pytest.raises(DamagedBackup, match=hole.name) as refused:
        restore(archive)
    follow_advice(archive, str(refused.value))


@pytest.mark.parametrize("in_new_history", [False, True])
@pytest.mark.medium
def test_the_latest_state_is_refused_after_a_gap_with_the_index_before_it(archive, in_new_history):
    last = archive.applied.index
    archive.write(PUT)
    if in_new_history:
        archive.update(history=HISTORY.removesuffix("1") + "2", bases=(), chains=())
    archive.gap()
    archive.work()
    with pytest.raises(DamagedBackup, match=rf"(?s)cannot be restored.* --index {last}$"):
        restore(archive)
    assert restore(archive, entry=last).index == last
    verified = CliRunner().invoke(root, ["archive", str(archive.root), "--verify"])
    assert verified.exit_code == 8


@pytest.mark.medium
def test_a_clock_that_jumped_ahead_hides_no_later_write(archive):
    archive.write(PUT, after_ms=10**9)
    archive.write(PUT, after_ms=50 - 10**9)
    archive.work(2)
    warnings = []
    assert restore(archive, warnings.append, at_ms=archive.now_ms).index == archive.applied.index
    assert "more than once" in warnings[0]
    assert restore(archive).index == archive.applied.index


@pytest.mark.medium
def test_several_histories_need_a_choice(archive):
    second = HISTORY.removesuffix("1") + "2"
    other = Recorder(archive.root, second)
    other.write(PUT)
    other.base()
    with pytest.raises(InvalidInput, match=rf"(?s)--history {HISTORY} --index 4.*--history {second} --index 4"):
        restore(archive, entry=4)
    assert restore(other, history=second.partition("/")[2]).index == other.applied.index
    assert restore(archive, history=HISTORY).index == archive.applied.index


def later_history(archive, digit, after_ms, cluster="shop"):
    other = Recorder(archive.root, f"{digit * 32}/20270105-140300-00000001")
    other.update(cluster=cluster)
    other.write(PUT, after_ms=after_ms)
    other.base()
    other.work(3)
    return other


@pytest.mark.medium
def test_a_choice_of_histories_marks_the_latest(archive):
    later_history(archive, "a", 9000, cluster="last")
    later_history(archive, "f", 5000, cluster="middle")
    with pytest.raises(InvalidInput) as refused:
        restore(archive)
    (marked,) = (line for line in str(refused.value).splitlines() if line.endswith(", the latest:"))
    assert 'cluster "last"' in marked


@pytest.mark.medium
def test_a_time_selects_the_only_history_that_has_it(archive):
    last, middle = later_history(archive, "a", 9000), later_history(archive, "f", 5000)
    assert [history.head for history in reading.read_histories(archive.target)] == [
        archive.head,
        middle.head,
        last.head,
    ]
    for one in (archive, middle, last):
        assert restore(one, at_ms=one.now_ms).index == one.applied.index
    with pytest.raises(InvalidInput, match="no history of the archive has") as refused:
        restore(archive, at_ms=START_MS + 7000)
    assert "--history" not in str(refused.value)
    twin = later_history(archive, "b", 9000)
    with pytest.raises(InvalidInput) as refused:
        restore(archive, at_ms=last.now_ms)
    assert re.findall(r"--history (\S+)", str(refused.value)) == [last.head.history, twin.head.history]


@pytest.mark.medium
def test_keys_come_from_the_running_clusters_history_or_its_predecessor(archive):
    own = later_history(archive, "a", 5000)
    own_id = "a" * 32
    stranger = later_history(archive, "b", 1, cluster="other")
    stranger.write(PUT, after_ms=9000)
    stranger.log()
    warnings = []
    assert restore(own, cluster_id=own_id).index == own.applied.index
    assert restore(own, warnings.append, cluster_id=own_id, entry=6).index == 6
    assert f"--history {archive.head.history}" in warnings[0]
    assert restore(archive, reading.silent, cluster_id=own_id, at_ms=archive.now_ms).index == archive.applied.index
    for at_ms in (own.now_ms + 1, START_MS + 4000):  # only the stranger has these
        with pytest.raises(InvalidInput):
            restore(stranger, reading.silent, cluster_id=own_id, at_ms=at_ms)


def findings(archive, tmp_path, **choice):
    found = []
    directory = Path(tempfile.mkdtemp(dir=tmp_path)) / "copy"
    moment = Moment(str(archive.root), **choice)
    seed_from_archive(moment, "copy", directory, {"nodes": 1}, warn=reading.silent, found=found.append)
    return found[0]


@pytest.mark.medium
def test_a_restore_finds_the_tokens_that_were_removed_later(archive, tmp_path):
    archive.write(*([OP_PUT, tokens.PREFIX + name, b"1"] for name in ("kept", "removed", "replaced")))
    before = archive.applied.index
    archive.write([OP_DELETE, tokens.PREFIX + "removed"], [OP_PUT, tokens.PREFIX + "replaced", b"2"])
    archive.log()
    assert findings(archive, tmp_path, entry=before).tokens == (["removed", "replaced"], [])
    assert findings(archive, tmp_path).tokens == ([], [])
    archive.write(PUT)
    archive.gap()
    archive.work()
    assert findings(archive, tmp_path, entry=before).tokens == (["removed", "replaced"], ["kept"])


@pytest.mark.medium
def test_a_successor_removes_a_token_and_a_namesake_that_began_empty_does_not(archive, tmp_path):
    archive.write([OP_PUT, tokens.PREFIX + "web", b"1"])
    archive.log()
    later_history(archive, "a", 9000)
    assert findings(archive, tmp_path, history=HISTORY).tokens == ([], [])
    successor = Recorder(archive.root, f"{'b' * 32}/20270105-140300-00000001")
    successor.machine.kv.revision = JUMP
    successor.machine.kv.start_new_cluster()
    successor.write(PUT, after_ms=5000)
    successor.base()
    assert findings(archive, tmp_path, history=HISTORY).tokens == (["web"], [])


@pytest.mark.medium
def test_settings_are_those_of_the_restored_time(archive):
    setups = [layout.Setup(time_ms=START_MS + 15 * n, settings={"workers": n}, deployments=[]) for n in (0, 1, 99)]
    archive.update(setups=tuple(setups))
    found = [restore(archive, at_ms=at_ms).settings["workers"] for at_ms in (START_MS + 14, START_MS + 15, None)]
    assert found == [0, 1, 99]


def test_a_newer_format_is_not_taken_for_damage(archive):
    archive.update(format=layout.ARCHIVE_FORMAT + 1)
    with pytest.raises(FormatTooNew):
        restore(archive)


@pytest.mark.medium
def test_retention_during_a_verification_is_no_damage(archive):
    def check(history):
        return verify(Source(archive.target, history, archive.root.parent, reading.silent))

    (earlier,) = reading.read_histories(archive.target)
    archive.head = retention.starting_at(archive.head, archive.head.bases[1], earlier.logs)
    archive.update()
    retention.sweep(archive.target, archive.head)
    assert check(earlier)
    history, found = check_beside_retention(archive.target, earlier, check)
    assert (history.head, found) == (archive.head, [])


@pytest.mark.medium
def test_verification_finds_a_base_that_the_log_does_not_lead_to(archive):
    archive.machine.sessions.registrations += 1
    path = archive.base()
    (problem,) = problems(archive)
    assert f"{path} has another state" in problem


@pytest.mark.medium
def test_a_base_with_a_malformed_state_or_format_is_passed_over(archive):
    path = archive.base()
    path.write_bytes(path.read_bytes().replace(b"zcbackup\2", b"zcbackup\x42"))
    archive.work()
    archive.machine.kv.revision += 1
    archive.base()
    warnings = []
    assert restore(archive, warnings.append).index == archive.applied.index
    assert len(warnings) == 2


@pytest.mark.medium
def test_ten_times_the_log_takes_no_more_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "AHEAD_BYTES", 100_000)
    archive = Recorder(tmp_path / "archive")
    archive.base()
    archive.work(100, record_bytes=100_000)
    peaks = []
    # Each comes twice: the interpreter's table of interned strings, to which paths add, may be reallocated in one.
    for entry in (archive.applied.index // 10, archive.applied.index) * 2:
        tracemalloc.start()
        try:
            with replayed(Moment(str(archive.root), entry=entry), tmp_path) as (_, manifest):
                peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    short, long = min(peaks[::2]), min(peaks[1::2])
    assert long - short < manifest.files_bytes / 4  # the threads' read buffers may coincide or not


@pytest.mark.medium
def test_small_logs_are_fetched_side_by_side(tmp_path, monkeypatch):
    archive = Recorder(tmp_path / "archive")
    archive.base()
    archive.work(20)
    slow = {path.name for path in sorted(archive.root.glob("*/*/log/*"))[4:]}
    together, read = threading.Barrier(len(slow)), DirectoryTarget.read

    def read_together(target, name):
        if name.rpartition("/")[2] in slow:
            together.wait(30)
        return read(target, name)

    monkeypatch.setattr(DirectoryTarget, "read", read_together)
    assert restore(archive).index == archive.applied.index


@pytest.mark.parametrize("step", ["fetching", "replaying", "copying"])
@pytest.mark.medium
def test_an_interrupted_restore_leaves_nothing(archive, tmp_path, step):
    def interrupt(work, *amounts):
        if work.startswith(step):
            raise KeyboardInterrupt

    home = tmp_path / "clusters"
    with pytest.raises(KeyboardInterrupt):
        seed_from_archive(Moment(str(archive.root)), "copy", home / "copy", {}, copying=interrupt, replaying=interrupt)
    assert list(home.iterdir()) == []


def test_an_archive_in_the_place_of_a_backup_file_gets_the_commands(archive):
    with pytest.raises(InvalidInput, match=r"(?s)archive \S+ --verify.*backup FILE"):
        check_backup(archive.root)
