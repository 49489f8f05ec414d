"""The steps of a staged scenario have their exact meaning on real nodes, or fail with a clear error."""

from __future__ import annotations

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import msgspec
import pytest

import zcluster
from tests.polling import until
from zcluster.admin import settings, stage
from zcluster.base import wire
from zcluster.errors import Conflict, InvalidInput, LimitReached, NoQuorum, Timeout, TooLarge, Unknown, WrongType
from zcluster.testing import ClusterUnderTest

QUICK = {"workers": 0, "heartbeat_ms": 20, "election_timeout_ms": 200}
ENGINES = pytest.mark.parametrize("engine", ["raft", "paxos"])
REQUEST = {"raft": "VoteRequest", "paxos": "Prepare"}
REPLY = {"raft": "VoteReply", "paxos": "Promised"}


def held(**chosen: object) -> ClusterUnderTest:
    """Start three nodes, hold their elections, and let n1 lead."""
    cluster = ClusterUnderTest(**{**QUICK, **chosen})
    try:
        cluster.hold_elections()
        cluster.transfer("n1")
        cluster.wait("settled")
    except BaseException:
        cluster.close()
        raise
    return cluster


def committed_keys(cluster: ClusterUnderTest, node: str) -> list[str]:
    return [key for entry in cluster.entries(node) if entry["committed"] for key in entry["keys"]]


@pytest.mark.medium
@ENGINES
def test_votes_are_the_nodes_that_granted_one_and_no_lease_is_overridden(engine):
    with held(engine=engine) as cluster:
        with pytest.raises(Conflict, match="n2 cannot campaign: it still hears a leader"):
            cluster.campaign("n2")
        with pytest.raises(Conflict, match="n2 cannot propose: it does not lead"):
            cluster.propose("n2", "x", b"1")

        cluster.drop("n1", "n3", kinds=REQUEST[engine])  # n3 follows the winner without having voted
        first = cluster.campaign("n1")
        assert (first["won"], first["votes"]) == (True, ["n1", "n2"])

        cluster.drop("n2", "n1", kinds=REPLY[engine])
        second = cluster.campaign("n1")
        assert (second["won"], second["votes"]) == (False, ["n1", "n2"]) and second["term"] > first["term"]
        cluster.allow("all", "all")
        assert cluster.leader is None


@pytest.mark.medium
def test_a_held_cluster_without_a_leader_says_why_and_elects_one_after_heal():
    with held() as cluster:
        client = cluster.connect()
        assert cluster.status()["state"] == "degraded"
        cluster.restart("n1")  # it does not hand over, and loads the hold again
        cluster.wait("settled")
        status = cluster.status()
        assert (status["state"], status["leader"]) == ("degraded", None)
        assert "no leader: none is elected by itself during the hold" in status["problems"]
        assert any("stage campaign NODE" in fix for fix in status["fix"])
        for waits in (
            lambda: cluster.wait("leader", 0.1),
            lambda: cluster.wait("healthy", 0.1),
            lambda: cluster.transfer("n2", 0.1),
            lambda: cluster.verify(0.1),
            lambda: cluster.resolve("leader"),
            lambda: client.kv.get("x", timeout=0.1),
            lambda: client.kv.put("x", b"1", timeout=0.1),
        ):
            with pytest.raises((Timeout, NoQuorum), match=r"(?i)elections are held.*stage campaign.*heal"):
                waits()

        cluster.kill("n3")
        for changes in (
            cluster.restart,
            lambda: cluster.scale(4),
            lambda: cluster.wipe("n3"),
            lambda: settings.change_setting(cluster, "leases_max", 77, print),
            lambda: settings.change_setting(cluster, "heartbeat_ms", 30, print),
        ):
            with pytest.raises(Conflict, match=r"while elections are held; first run: .* heal"):
                changes()

        cluster.heal()
        client.kv.put("x", b"2")
        for step in (lambda: cluster.campaign("n1"), lambda: cluster.propose("n1", "x", b"3")):
            with pytest.raises(Conflict, match=r"not held; first run: .* stage hold-elections"):
                step()


@pytest.mark.large
@pytest.mark.parametrize("end", ["up", "down", "power_cut"])
def test_the_hold_ends_with(end):
    from zcluster.admin import lifecycle

    cluster, _ = lifecycle.up("default", QUICK)
    try:
        cluster.hold_elections()
        cluster.kill("leader")
        getattr(cluster, end)()
        cluster.up()
        assert cluster.status()["state"] == "healthy"
        cluster.kill("leader")
        cluster.wait("leader")
    finally:
        cluster.down(0, purge=True)


@pytest.mark.medium
def test_propose_fails_like_a_put_and_never_loses_one_in_silence():
    with held(quota_bytes=1 << 20, sessions_max=16) as cluster:
        before = cluster.entries("n1")
        for key, value, error in (
            ("x", "text", WrongType),
            (7, b"", WrongType),
            ("\ud800", b"", InvalidInput),
            ("x" * 100_000, b"", TooLarge),
        ):
            with pytest.raises(error):
                cluster.propose("n1", key, value)
        assert cluster.entries("n1") == before and cluster.history() == []
        with pytest.raises(LimitReached, match="quota"):
            cluster.propose("n1", "x", bytes(1 << 20))

        for _ in range(16):  # these evict its session
            with cluster.connect() as other:
                other.kv.put("other", b"1")
        with pytest.raises(Conflict, match=r"no session.*stage hold-elections"):
            cluster.propose("n1", "x", b"evicted")
        cluster.hold_elections()
        cluster.propose("n1", "x", b"kept")

        path = cluster.directory / stage.SESSION
        session = msgspec.msgpack.decode(path.read_bytes(), type=stage.ProposingSession)
        path.write_bytes(wire.encode(msgspec.structs.replace(session, last_frame=3 * wire.WINDOW)))
        cluster.propose("n1", "y", b"late")
        path.write_bytes(wire.encode(msgspec.structs.replace(session, used_at=session.used_at - 3600)))
        with pytest.raises(Conflict, match="no session"):
            cluster.propose("n1", "x", b"expired")
        client = cluster.connect()
        assert (client.kv.get("x"), client.kv.get("y")) == (b"kept", b"late")
        cluster.assert_linearizable()


@pytest.mark.medium
def test_steps_of_several_callers_take_turns_beside_a_client_that_keeps_writing():
    with held() as cluster, ThreadPoolExecutor(4) as pool:
        client, over = cluster.connect(), threading.Event()

        def write() -> None:
            while not over.wait(0.005):
                client.kv.put("busy", b"1")

        writing = pool.submit(write)
        try:
            indexes = list(pool.map(lambda key: cluster.propose("n1", key, key.encode()), "abc"))
            assert cluster.campaign("n1")["won"]
        finally:
            over.set()
        writing.result()
        keys = {entry["index"]: entry["keys"] for entry in cluster.entries("n3")}
        assert [keys[index] for index in indexes] == [["a"], ["b"], ["c"]]
        assert [client.kv.get(key) for key in "abc"] == [b"a", b"b", b"c"]


@pytest.mark.medium
def test_a_candidate_that_stops_after_winning_is_not_said_to_have_lost(monkeypatch):
    with held() as cluster:
        tell = stage.Director._tell

        def tell_then_kill(director, name, cue):
            answer = tell(director, name, cue)
            if cue.verb == "campaign":
                until(lambda: cluster.leader is not None)
                cluster.kill(name)
            return answer

        monkeypatch.setattr(stage.Director, "_tell", tell_then_kill)
        with pytest.raises(Unknown, match="n1 may have won, but has stopped"):
            cluster.campaign("n1")


@pytest.mark.medium
@ENGINES
def test_a_drop_of_entries_outlasts_allowing_the_kind_that_carries_them(engine):
    with held(engine=engine) as cluster:
        cluster.drop("n1", "n3", from_index=cluster.entries("n1")[-1]["index"] + 1)
        cluster.propose("n1", "x", b"1")
        cluster.allow("n1", "n3", kinds={"raft": "AppendRequest", "paxos": "Accept"}[engine])
        assert committed_keys(cluster, "n3") == []
        cluster.allow("n1", "n3")
        assert committed_keys(cluster, "n3") == ["x"]


@pytest.mark.medium
def test_settling_waits_for_slow_links_and_not_for_paused_nodes():
    with held() as cluster:
        cluster.pause("n2")
        cluster.slow("n3", 120)  # longer than four heartbeats
        cluster.propose("n1", "x", b"1")
        assert committed_keys(cluster, "n3") == ["x"]
        with pytest.raises(Conflict, match="n2 cannot campaign: n2 is paused"):
            cluster.campaign("n2")
        cluster.slow("n3", 0)
        cluster.resume("n2")
        cluster.wait("settled")
        assert committed_keys(cluster, "n2") == ["x"]

        cluster.flaky("n3", 0.6)
        cluster.propose("n1", "y", b"1")
        assert committed_keys(cluster, "n3") == ["x", "y"]


@pytest.mark.medium
@ENGINES
def test_a_trimmed_log_stays_trimmed_through_a_restart(engine):
    with held(engine=engine) as cluster:
        cluster.drop("n1,n2", "n3")
        cluster.propose("n1", "x", b"1")
        cluster.checkpoint(trim=True)
        cluster.kill("n1")
        assert cluster.entries("n1") == []
        cluster.start("n1")
        assert cluster.campaign("n1")["won"]
        assert [entry["kind"] for entry in cluster.entries("n1")] == ["no-op"]
        cluster.allow("all", "all")
        assert cluster.entries("n3") == cluster.entries("n1")
        assert cluster.connect().kv.get("x", node="n3") == b"1"


@pytest.mark.medium
@ENGINES
def test_a_leader_is_not_asked_to_hand_over_across_a_cut(engine):
    with held(engine=engine, election_timeout_ms=60_000) as cluster:  # an attempt would hold the writes for that long
        cluster.isolate("n3")
        with pytest.raises(Timeout, match="n1 is still"):
            cluster.transfer("n3", 0.2)
        cluster.connect().kv.put("x", b"1", timeout=20)


def random_step(cluster: ClusterUnderTest, draw: random.Random, number: int) -> None:
    one, other = draw.sample(list(cluster.nodes), 2)
    kinds = draw.choice((None, "Heartbeat", "Heartbeat", "HeartbeatReply"))
    steps = (
        lambda: cluster.campaign(one),
        lambda: cluster.campaign(one),
        lambda: cluster.propose(one, "x", b"staged %d" % number),
        lambda: cluster.propose("leader", "x", b"staged %d" % number),
        lambda: cluster.drop(one, draw.choice((other, "all")), kinds=kinds),
        lambda: cluster.drop(one, other, from_index=len(cluster.entries(one)) + 2),
        lambda: cluster.allow(draw.choice((one, "all")), "all"),
        lambda: cluster.checkpoint(trim=True),
        lambda: (cluster.kill(one), cluster.start(one)),
    )
    with suppress(Conflict, NoQuorum):
        draw.choice(steps)()


@pytest.mark.large
@ENGINES
@pytest.mark.parametrize("seed", range(2))
def test_random_steps_keep_the_history_linearizable(engine, seed):
    draw = random.Random(seed)
    with held(engine=engine) as cluster, ThreadPoolExecutor(2) as pool:
        over = threading.Event()

        def use(client: zcluster.Client, name: str) -> None:
            for number in range(10**6):
                with suppress(Timeout, NoQuorum, Unknown):
                    client.kv.get("x", consistency=("linearizable", "lease")[number % 2], timeout=0.3)
                    client.kv.put("x", f"{name} {number}".encode(), timeout=0.3)
                if over.wait(0.05):
                    return

        users = [pool.submit(use, cluster.connect(), name) for name in "ab"]
        try:
            for number in range(40):
                random_step(cluster, draw, number)
        finally:
            over.set()
        for user in users:
            user.result()
        cluster.heal()
        cluster.connect().kv.get("x", timeout=30)
        cluster.assert_linearizable()
        until(lambda: cluster.verify()["equal"])
