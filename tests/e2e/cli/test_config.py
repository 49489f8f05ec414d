"""`zcluster config set` on clusters with data: every setting changes, or is refused with the reason."""

from __future__ import annotations

import json
import socket
import subprocess
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import in_process, z
from tests.polling import until
from zcluster.admin import settings as admin_settings
from zcluster.admin.cluster import Cluster
from zcluster.admin.lifecycle import down, up
from zcluster.config import Settings, load_spec

OF_GATEWAY = {"upload_bytes_max": 1 << 20, "receipts_bytes_max": 8 << 20, "receipt_seconds": 3600}
AT_ONCE = {
    "key_bytes_max": 8192,
    "value_bytes_max": 2 << 20,
    "sessions_max": 500,
    "transaction_ops_max": 2000,
    "leases_max": 50,
    "ttl_keys_max": 60,
    "lease_keys_max": 70,
    "watchers_max": 80,
    **OF_GATEWAY,
    "quota_bytes": 64 << 20,
    "streams_max": 90,
    "streams_bytes_max": 1 << 30,
    "stream_segment_bytes": 4096,
    "record_bytes_max": 2 << 20,
    "preferred_leader": "n1",
}
BY_RESTART = {
    "durability": ("interval:10ms", ["n1"]),
    "heartbeat_ms": (100, ["n1"]),
    "checkpoint_bytes": (4096, ["n1"]),
    "checkpoint_seconds": (0, ["n1"]),
    "verify_seconds": (0, ["n1"]),
    "segment_bytes": (64 << 10, ["n1"]),
    "history_changes": (16, ["n1"]),
    "balance": ("random", ["router"]),
    "queue_max": (100, ["router"]),
    "queue_order": ("arrival", ["router"]),
    "abandoned_tasks": ("spare", ["router"]),
    "attempts_max": (1, ["router"]),
    "job_lease_seconds": (60, []),
    "worker_memory_bytes": (1 << 30, ["n1.w1"]),
    "oom_score_adj": (0, ["n1.w1"]),
}
BY_SCALING = {"workers": 0, "nodes": 2}
WHILE_STOPPED = {"election_timeout_ms": 900, "transport": "tcp", "group": None}
REFUSED = {"engine": "raft", "accept_quorum": 1}


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Start the default cluster of a new home, in a working directory without settings."""
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    yield lambda **settings: up("default", {"nodes": 1, "workers": 0, **settings})[0]
    down("default")


def config_set(name: str, value: object, code: int = 0) -> subprocess.CompletedProcess[str]:
    done = in_process("config", "set", name, str(value), "--json")
    assert done.returncode == code, done.stderr
    return done


def changed(name: str, value: object) -> dict:
    return json.loads(config_set(name, value).stdout)


def test_every_setting_changes_on_a_cluster_with_data_or_is_refused_in_words(start, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        gateway = {"gateway_host": "localhost", "gateway": probe.getsockname()[1]}
    keys = tmp_path / "keys"
    keys.touch()
    archive = {"archive_keep_seconds": 86400, "archive_env_file": str(keys), "archive": str(tmp_path / "archive")}
    walked = [*AT_ONCE, *archive, *BY_RESTART, *gateway, *BY_SCALING, *WHILE_STOPPED, *REFUSED]
    assert sorted(walked) == sorted(Settings.__struct_fields__)
    while_stopped = {**WHILE_STOPPED, "group": str(tmp_path.stat().st_gid)}
    cluster = start(workers=1, engine="paxos")
    with cluster.connect() as client:
        client.kv.put("kept", b"value", ttl=3600)
        client.stream("s").append(b"record")
        for name, value in AT_ONCE.items():
            assert changed(name, value)["applied"] == "at_once"
        limits = cluster.status()["nodes"][0]["limits"]
        assert limits | OF_GATEWAY | {"record_bytes_max": 2 << 20, "preferred_leader": "n1"} == AT_ONCE
        large = bytes(3 << 19)  # a client that was connected before follows the raised limits
        client.kv.put("k" * 5000, large)
        client.stream("s").append(large)
        transaction = client.kv.transaction()
        for _ in range(1500):
            transaction.delete("absent")
        transaction.commit()

        for name, (value, restarted) in BY_RESTART.items():
            assert changed(name, value)["restarted"] == restarted
        assert cluster.status()["nodes"][0]["durability"] == "interval:10ms"
        assert client.submit(abs, -1).result() == 1
        for name, value in gateway.items():
            assert changed(name, value)["applied"] == "restart"
        socket.create_connection(("localhost", gateway["gateway"])).close()
        for name, value in archive.items():
            assert changed(name, value)["applied"] == "at_once"
        for name, value in BY_SCALING.items():
            assert changed(name, value)["applied"] == "scale"
    for name, value in REFUSED.items():
        assert f"{name} cannot change, because" in config_set(name, value, code=6).stdout
    assert "can only be raised" in config_set("key_bytes_max", 4096, code=6).stdout
    for name, value in while_stopped.items():
        assert f"stop it first: zcluster down; zcluster config set {name} " in config_set(name, value, code=6).stdout

    down("default")
    for name, value in while_stopped.items():
        assert changed(name, value)["applied"] == "next_start"
    assert not cluster.running
    up("default", {})
    restarted_values = {name: value for name, (value, _) in BY_RESTART.items()}
    expected = AT_ONCE | restarted_values | BY_SCALING | while_stopped | {"engine": "paxos", "accept_quorum": 0}
    assert json.loads(in_process("config", "get", "--json").stdout)["settings"] == expected | gateway | archive
    with cluster.connect() as client:
        assert client.kv.list("") == {"kept": b"value", "k" * 5000: large}
        assert [record.value for record in client.stream("s").read()] == [b"record", large]
    assert cluster.verify()["equal"]


@pytest.mark.medium(guide="operations.md")
def test_replicas_agree_about_limits_through_kills_replays_and_interruptions(start, monkeypatch) -> None:
    cluster: Cluster = start(nodes=3, leases_max=1, checkpoint_seconds=0)
    leases = []

    def try_lease() -> bool:
        try:
            leases.append(client.lease(ttl=600))
        except zcluster.LimitReached:
            return False
        return True

    with cluster.connect() as client, client.lease(ttl=600):
        with pytest.raises(zcluster.LimitReached, match=r"zcluster config set leases_max N$"):
            client.lease(ttl=600)
        status = z("status", code=4).stdout
        assert "Limit: leases: 1 of 1 (leases_max)" in status and "Fix: zcluster config set leases_max 2" in status
        assert 'zcluster_capacity_used{capacity="leases"' in in_process("metrics").stdout.replace(
            'cluster="default",', ""
        )
        cluster.kill("n3")
        assert "nothing was changed" in config_set("durability", "none", code=4).stdout

        cluster.control.call("configure", setting="leases_max", value=2)  # a command that dies after its first step
        until(try_lease)
        cluster.kill("all")
        cluster.start("all")  # every node replays the refusal and the grant from its log
        cluster.wait_leader(60)
        assert not try_lease() and cluster.verify()["equal"]

    with monkeypatch.context() as patch:
        patch.setattr(admin_settings, "_restart_due", lambda *arguments: ())
        config_set("durability", "none")
    assert load_spec(cluster.directory).settings.durability == "none"
    cluster.restart("n1")
    assert "n2 n3: not restarted since durability was changed" in z("status").stdout
    assert sorted(changed("durability", "none")["restarted"]) == ["n2", "n3"]
    assert {node["durability"] for node in cluster.status()["nodes"]} == {"none"}
    assert cluster.status()["due_restarts"] == []


def test_a_change_by_restarts_is_refused_during_another(start) -> None:
    cluster = start()
    refusals = []

    def change_another(name: str, seconds: float | None) -> None:
        refusals.append(config_set("checkpoint_seconds", 77, code=6).stdout)

    admin_settings.change_setting(cluster, "durability", "none", change_another)
    assert "another `config set` is restarting" in refusals[0]
    assert load_spec(cluster.directory).settings.checkpoint_seconds != 77
    assert changed("checkpoint_seconds", 77)["restarted"] == ["n1"]
    assert "less than one byte" in config_set("quota_bytes", "0.0001K", code=2).stdout


def test_a_value_that_the_cluster_does_not_have_is_named_with_its_origin(start, monkeypatch) -> None:
    start()
    Path("zcluster.toml").write_text('nodes = 1\nleases_max = 500\nengine = "paxos"\n')
    monkeypatch.setenv("ZCLUSTER_QUOTA_BYTES", "1M")
    monkeypatch.setenv("ZCLUSTER_LEASE_MAX", "5")
    done = z("up", "--quiet", "--json")
    assert "ZCLUSTER_LEASE_MAX is not a setting; did you mean ZCLUSTER_LEASES_MAX?" in done.stderr
    assert done.stderr.count("did you mean") == 1
    assert json.loads(done.stdout)["unused_settings"] == ["leases_max", "engine", "quota_bytes"]
    for warnings in (done.stderr, z("start").stderr, config_set("streams_max", 5).stderr):
        assert "zcluster.toml is not used: the cluster has 100000" in warnings
        assert "zcluster config set leases_max 500\n" in warnings
        assert "environment ZCLUSTER_QUOTA_BYTES" in warnings and "That cannot change" in warnings
        assert "nodes =" not in warnings
    assert "that is 4 bytes" in config_set("quota_bytes", 4).stderr
