"""`restore --keys` puts back the keys of one moment, and touches no other key and no later change."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.unit.admin.archive.generated import Generated
from tests.unit.streams.leader import Leader
from zcluster.admin.archive.history import Moment
from zcluster.admin.archive.reading import silent
from zcluster.admin.archive.replay import replayed
from zcluster.admin.restoring.restore_keys import KeyRestore, SavedKey, SavedKeys, Written, saved_keys
from zcluster.base import wire
from zcluster.cli.data.restore_keys import _show_differences
from zcluster.errors import TooLarge


class Cluster(Leader):
    def read(self, op, consistency, timeout):
        result = super().read(op, consistency, timeout)
        return [*result, 1] if op[0] == wire.OP_SCAN else result  # a session adds the replica that has answered

    def run_all(self, ops, size_bytes=0, timeout=0):
        if ops[0][0] != wire.OP_GET_META:
            return super().run_all(ops)
        return wire.decode(self.machine.query(list(map(list, ops))))


def contents(cluster):
    store = cluster.machine.kv
    return {key: (value, store.leases.left_ms(key)) for key, value in store.items()}


def restorer(cluster, progress=silent):
    return KeyRestore(cluster.kv, cluster.settings.transaction_ops_max, 10, progress)


def numbered(count, size_bytes=1):
    return SavedKeys("k", [SavedKey(f"k{number:04}", bytes(size_bytes), None) for number in range(count)])


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.medium
def test_the_cluster_gets_the_oracles_keys_and_keeps_all_others(tmp_path, seed):
    archive = Generated(tmp_path / "archive", seed)
    archive.base()
    archive.generate(60)
    for prefix in ("users/", "user", "") * 3:
        then, now = sorted(archive.rng.sample(sorted(archive.states), 2))
        cluster = Cluster(transaction_ops_max=6)
        values, ties = archive.states[now]
        for key, value in values.items():
            cluster.kv.put(key, value, ttl=ties[key] / 1000 if type(ties[key]) is int else None)
        before = contents(cluster)
        values, ties = archive.states[then]
        wanted = {key: (values[key], ties[key]) for key in values if key.startswith(prefix) and ties[key] != "lease"}
        with replayed(Moment(str(archive.root), entry=then), tmp_path) as (state, _):
            saved = saved_keys(state.machine.kv, prefix)

        restore, revision = restorer(cluster), cluster.machine.kv.revision
        differences = restore.compare(saved, age_s=0)
        restore.write(differences.writes)

        assert contents(cluster) == before | wanted
        differing = sorted(key for key in wanted if before.get(key) != wanted[key])
        assert restore.written.created == [key for key in differing if key not in before]
        assert restore.written.overwritten == [key for key in differing if key in before]
        assert cluster.machine.kv.revision == revision + len(differing)
        assert differences.newer == sorted(key for key in before if key.startswith(prefix) and key not in values)
        assert saved.leased == sorted(key for key in values if key.startswith(prefix) and ties[key] == "lease")
        assert restore.compare(saved, age_s=0).writes == []


def test_a_ttl_gets_the_time_that_was_left_and_internal_keys_stay_out():
    cluster = Cluster()
    cluster.kv.put("zcluster/locks/a", b"")
    cluster.kv.put("session", b"", ttl=1000)
    cluster.kv.put("over", b"", ttl=1)
    for clock_ms in ((0, 1), (1, 400_001)):
        cluster.apply(wire.leader_frame([[wire.OP_TICK, *clock_ms, 99]]))
    saved = saved_keys(cluster.machine.kv, "")
    assert saved == SavedKeys("", [SavedKey("over", b"", 0.1), SavedKey("session", b"", 600)], internal=1)


@pytest.mark.parametrize(("left_s", "is_written"), [(600, False), (500, False), (300, True), (900, True), (None, True)])
def test_a_ttl_is_restored_unless_it_has_only_run_on(left_s, is_written):
    cluster = Cluster()
    cluster.kv.put("k", b"", ttl=left_s)
    differences = restorer(cluster).compare(SavedKeys("k", [SavedKey("k", b"", 600)]), age_s=100)
    assert bool(differences.writes) is is_written


def test_a_key_that_changes_after_the_comparison_stays():
    cluster = Cluster()
    cluster.kv.put("k0003", b"wrong")
    cluster.kv.put("k0005", b"wrong")
    restore = restorer(cluster)
    differences = restore.compare(numbered(20), age_s=0)
    cluster.kv.put("k0003", b"newer")
    cluster.kv.delete("k0005")
    cluster.kv.put("k0017", b"newer")
    restore.write(differences.writes)
    assert restore.written.conflicts == ["k0003", "k0005", "k0017"]
    assert [cluster.kv.get(key) for key in restore.written.conflicts] == [b"newer", None, b"newer"]
    assert len(restore.written.created) == 17


@pytest.mark.parametrize(("count", "size_bytes"), [(1200, 1), (18, 1 << 20)])
@pytest.mark.medium
def test_an_interrupted_restore_of_many_or_large_keys_is_finished_by_the_next(count, size_bytes):
    def interrupt(line):
        if line.startswith("writing") and len(cluster.machine.kv):
            raise KeyboardInterrupt

    cluster, saved = Cluster(), numbered(count, size_bytes)
    first, second = restorer(cluster, interrupt), restorer(cluster)
    with pytest.raises(KeyboardInterrupt):
        first.write(first.compare(saved, age_s=0).writes)
    second.write(second.compare(saved, age_s=0).writes)
    assert first.written.created + second.written.created == [one.key for one in saved.keys]
    assert cluster.machine.kv.revision == count


def test_a_value_above_this_clusters_limit_is_refused_before_any_write():
    saved = numbered(3)
    saved.keys.append(SavedKey("klarge", bytes(2000), None))
    with pytest.raises(TooLarge, match="'klarge'"):
        restorer(Cluster(value_bytes_max=1024)).compare(saved, age_s=0)


def test_a_key_that_a_lease_holds_now_stays_with_it():
    cluster = Cluster()
    cluster.run_all([(wire.OP_GRANT, 7, 60_000), (wire.OP_PUT_LEASE, "k0002", b"holder", 7)])
    cluster.kv.put("k0001", b"wrong", ttl=60)
    restore = restorer(cluster)
    restore.write(restore.compare(numbered(4), age_s=0).writes)
    assert restore.written == Written(created=["k0000", "k0003"], overwritten=["k0001"], leased=["k0002"])
    assert cluster.kv.get("k0002") == b"holder" and cluster.machine.kv.leases.owner == {"k0002": 7}


def test_the_listing_shows_the_ttl_that_a_key_gets():
    lines = []
    saved = SavedKeys("", [SavedKey("brief", b"", 0.25), SavedKey("lasting", b"", None)])
    _show_differences(SimpleNamespace(show=lines.append, verbose=0), saved, restorer(Cluster()).compare(saved, 0))
    assert lines == ["To put back: 2 keys\n  brief  (ttl 0.2s)\n  lasting"]
