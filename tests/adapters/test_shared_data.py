"""Clusters that keep their data in etcd and NATS, after `up --kv`."""

from __future__ import annotations

import asyncio
import json
import os
import pickle
import sys
from collections.abc import Iterator
from contextlib import chdir, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import psutil
import pytest

import zcluster
from tests.adapters.certificates import certify
from tests.adapters.etcd_nodes import EtcdNodes
from tests.adapters.shared_scenarios import SHOP, named
from tests.adapters.shared_servers import SECRET, Servers, command, program, protected_servers
from tests.polling import until
from tests.ports import free_ports
from zcluster import config
from zcluster.admin.cluster import Cluster
from zcluster.cli.dashboard.server import ANSWERS, Dashboard
from zcluster.cli.dashboard.view import Language
from zcluster.cli.observe.events import sentence
from zcluster.system import shared_data


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    with protected_servers(tmp_path_factory.mktemp("shared")) as started:
        yield started


@pytest.fixture(scope="module")
def host(servers: Servers) -> Cluster:
    """The default cluster, on which the shop has booked the order "tea"."""
    Path("shop.py").write_text(SHOP)
    program(f"up -n 1 {servers.flags}")
    command("deploy shop")
    with zcluster.connect(servers.kv) as direct:
        direct.jobs.enqueue("shop:bill", "tea").result(60)
        until(lambda: direct.kv.get("booked") == b"tea")
    return named("default")


def problems(cluster: Cluster) -> list[str]:
    return [problem.code for problem in cluster.describe().problem_details]


@pytest.mark.medium(guide="several-hosts.md")
def test_every_client_of_a_host_uses_the_shared_data(host: Cluster) -> None:
    class Reader:
        def read(self) -> bytes | None:
            return zcluster.connect().kv.get("booked")

    with zcluster.connect() as client:
        assert client.submit(Reader().read).result(60) == b"tea"
        assert client.actor(Reader).read().result(60) == b"tea"
        assert client.service("Desk").booked().result(60) == b"tea"
        assert asyncio.run(client.aio.kv.get("booked")) == b"tea"
        pickled = pickle.dumps(client)
    assert SECRET.encode() not in pickled
    for other in (pickle.loads(pickled), zcluster.LazyClient(), host.connect(), zcluster.Client(host.spec)):
        with other:
            assert other.kv.get("booked") == b"tea"
            assert [stream.name for stream in other.streams()] == ["bills"]


def test_the_tools_show_the_shared_data(host: Cluster) -> None:
    assert command("get booked") == "tea"
    until(lambda: host.describe().consumers[0].lag == 0)
    status = host.describe()
    assert (status.problems, status.stream_count, status.services[0].state) == ([], 1, "running")
    assert status.job_queues is not None and status.job_queues[0].counts["done"] >= 1
    metrics = command("metrics")
    assert 'zcluster_group_lag{cluster="default",group="books",stream="bills"} 0' in metrics
    assert 'zcluster_etcd_quota_bytes{cluster="default"} 2.147483648e+09' in metrics
    (port,) = free_ports(1)
    command(f"up --gateway {port}")
    token = command("tokens add web --read kv/booked").strip()
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", "/v1/kv/booked", headers={"Authorization": f"Bearer {token}"})
        assert connection.getresponse().read() == b"tea"


def test_the_dashboard_shows_the_shared_data(host: Cluster) -> None:
    with Dashboard(host, Language("zcluster", sentence), 0) as dashboard:
        state = dashboard.state()
        streams = ANSWERS["/streams"](dashboard, {})
    assert "shop:bill" in repr(state) and "'streams': 1" in repr(state) and "books" in repr(streams)
    assert SECRET not in repr((state, streams))


def test_a_job_is_found_in_etcd_and_its_output_on_the_host(host: Cluster) -> None:
    (job,) = json.loads(command("jobs list --argument order=tea --limit 1 --json --quiet"))["jobs"]
    output = command(f"jobs output {job['id']}")
    assert "| billing tea" in output and "host that ran it" in output
    assert "books" in command("streams trend --for 1ms") and "default" in command("jobs trend --for 1ms")


@pytest.mark.parametrize("ttl", [1, 59.7])
def test_only_a_host_rounds_a_ttl_up(servers: Servers, host: Cluster, ttl: float) -> None:
    with zcluster.connect(servers.kv) as direct, pytest.raises(zcluster.NotSupported, match="ask for a ttl"):
        direct.kv.put("brief", b"", ttl=ttl)
    assert program(f"put brief 1 --ttl {ttl}").count("rounded a ttl up") == 1


def test_every_call_with_a_ttl_rounds_it(host: Cluster) -> None:
    from zcluster.adapters.etcd.store import warn_once_of_rounding  # it needs the extra

    warn_once_of_rounding.cache_clear()
    with pytest.warns(RuntimeWarning) as caught, zcluster.connect() as client, client.lease(ttl=59.7) as lease:
        assert lease.alive
        assert asyncio.run(client.aio.kv.increment("visits", ttl=59.7)) == 1
        assert client.kv.renew("visits", 600.5)
        assert 500 < (client.kv.ttl("visits") or 0) <= 601
        client.kv.delete("visits")
    assert sum("rounded a ttl up" in str(warning.message) for warning in caught) == 1


def test_each_host_has_its_own_services(servers: Servers, host: Cluster) -> None:
    command(f"-c second up -n 1 {servers.flags}")
    command("-c second deploy shop")
    assert "second" in command("-c second call Desk host")
    assert "default" in command("call Desk host")
    command("-c second undeploy")
    assert "the shared data is kept" in command("-c second down --purge")
    with zcluster.connect() as client:
        assert client.service("Desk").host().result(60) == "default"
        client.jobs.enqueue("shop:bill", "tea").result(60)


def test_a_backup_is_refused(host: Cluster) -> None:
    assert "etcdctl snapshot save" in program("backup a.zb", 6)
    with pytest.raises(zcluster.NotSupported):
        host.backup("a.zb")
    assert not Path("a.zb").exists()


def test_a_refused_or_needless_change_leaves_the_cluster_alone(
    servers: Servers, host: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    supervisor = host.describe().supervisor
    as_ada = servers.kv.replace("root", "ada")
    assert "nothing changed" in command(f"up {servers.flags}")
    assert "password" in command(f"up --kv {servers.kv.replace('@', 'x@')}", 2)
    assert "contradicts" in command(f"up --own-data {servers.flags}", 2)
    assert "scale" in command(f"up --kv {as_ada} --nodes 3", 6)
    assert "needs --kv" in command(f"-c new up --streams {servers.streams}", 2)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "zcluster.adapters.etcd.threads", None)
        assert "pip install" in command(f"up --kv {as_ada}", 6)
        assert "pip install" in command("get booked", 6)
        assert "pip install" in command("status", 4)
    assert host.describe().supervisor == supervisor
    assert shared_data.read_addresses(host.spec).kv == servers.kv


@pytest.mark.deep(keep=["ipc"])
@pytest.mark.parametrize("transport", ["ipc", "tcp"])
def test_own_data_is_hidden_with_a_warning_and_comes_back(servers: Servers, transport: str) -> None:
    command(f"-c {transport} up -n 1 -w 0 --transport {transport}")
    with zcluster.connect(transport) as earlier:
        earlier.kv.put("own", b"kept")
        earlier.jobs.enqueue("shop:bill", "own")
        earlier.stream("own").append(b"")
        assert "1 unfinished job, 1 stream" in command(f"-q -c {transport} up {servers.flags}")
        with pytest.raises(zcluster.Error, match="restart this program"):
            earlier.kv.put("own", b"lost", timeout=0.5)
    command(f"-c {transport} get own", 9)
    assert json.loads((named(transport).directory / "cluster.json").read_text())["format"] > 1
    assert "no data is copied" in command(f"-c {transport} up --own-data")
    assert command(f"-c {transport} get own") == "kept"
    assert not (named(transport).directory / shared_data.FILE).exists()
    command(f"-c {transport} down")


def test_addresses_are_repaired_changed_and_recovered(servers: Servers) -> None:
    command(f"-c lost up -n 1 -w 0 --kv {servers.kv}")
    assert "up --streams" in command("-c lost streams", 6)
    path = named("lost").directory / shared_data.FILE
    for content in (path.read_bytes()[:-3], b'{"kv": "", "streams": ""}', b"\xff", None):
        path.unlink()
        if content is not None:
            path.write_bytes(content)
        for line, code in (("put a b", 2), ("up", 2), ("status", 4)):
            assert "give it again" in command(f"-c lost {line}", code)
    command(f"-c lost up {servers.flags}")
    as_ada = servers.kv.replace("root", "ada")
    command(f"-c lost up --kv {as_ada}")
    command("-c lost down")
    command("-c lost recover --force-new n1 --yes")
    assert shared_data.read_addresses(named("lost").spec) == shared_data.Addresses(as_ada, servers.streams)
    command("-c lost down")


def test_status_warns_before_history_fills_etcd(servers: Servers, tmp_path: Path) -> None:
    with EtcdNodes(tmp_path, 1, "--quota-backend-bytes", str(16 << 20)) as etcd:
        command(f"-c small up -n 1 -w 0 --kv {etcd.address}")
        cluster = named("small")
        with cluster.connect() as client:

            def overwrite_until(code: str) -> None:
                while problems(cluster) != [code]:
                    client.kv.put("one", bytes(200_000))

            assert problems(cluster) == []
            overwrite_until("etcd_keeps_history")
            assert "--auto-compaction-retention" in command("-c small status")
            etcd.compact(2)
            until(lambda: "etcd_keeps_history" not in problems(cluster))
    command("-c small down")


@pytest.mark.deep
def test_files_for_tls_are_found_from_any_directory(servers: Servers, tmp_path: Path) -> None:
    certificate, key = certify(tmp_path / "server")
    with EtcdNodes(tmp_path, 1, "--cert-file", certificate, "--key-file", key, tls=f"ca={certificate}") as etcd:
        command(f"-c tls up -n 1 -w 0 --kv {etcd.address.replace(certificate, os.path.relpath(certificate))}")
        with chdir("/"):
            assert problems(named("tls")) == []
    command("-c tls down")


def test_status_names_each_dead_server(servers: Servers) -> None:
    etcd_port, nats_port = free_ports(2)
    flags = f"--kv {servers.kv},127.0.0.1:{etcd_port} --streams {servers.streams},127.0.0.1:{nats_port}"
    command(f"-c spare up -n 1 -w 0 {flags}")
    status = json.loads(command("-c spare status --strict --json", 8))
    down = {one["code"]: one["facts"]["server"] for one in status["open_problem_details"] if "server" in one["facts"]}
    assert down == {"etcd_server_down": f"127.0.0.1:{etcd_port}", "nats_server_down": f"127.0.0.1:{nats_port}"}
    assert [len(status["shared_data"][name]) for name in ("kv_down", "streams_down")] == [1, 1]
    assert (status["state"], status["problems"], status["unchecked"]) == ("healthy", [], [])
    command("-c spare down")


def test_a_host_outlasts_absent_servers(servers: Servers, host: Cluster) -> None:
    servers.etcd.kill(0)
    servers.nats.stop(0)
    try:
        assert {"etcd_unusable", "nats_unusable"} <= set(problems(host))
        assert "no etcd takes connections" in command("status", 4)
        assert "default" in command("call Desk host")
        command(f"-c new up {servers.flags}", 3)
        assert not config.cluster_directory("new").exists()
        command("down --timeout 1s")
        command("up")
        assert "6" in command("submit math:factorial 3")
        assert "default" in command("call Desk host")
    finally:
        servers.etcd.start(0)
        servers.nats.start()
    until(lambda: problems(host) == [])
    with zcluster.connect() as client:
        client.jobs.enqueue("shop:bill", "tea").result(60)


def test_the_password_is_in_one_private_file_only(servers: Servers, host: Cluster) -> None:
    for line in (
        "status",
        "config get",
        "config show",
        "events",
        "logs",
        "apps",
        "ls",
        "jobs",
        "top",
        "inspect n1",
        "up",
    ):
        command(line)
        command(f"{line} --json")
    files = [path for path in host.directory.rglob("*") if path.is_file()]
    (holder,) = (path for path in files if SECRET.encode() in path.read_bytes())
    assert holder == host.directory / shared_data.FILE and holder.stat().st_mode & 0o077 == 0
    supervisor = psutil.Process(host.status()["supervisor"]["pid"])
    for process in (supervisor, *supervisor.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            assert SECRET not in repr((process.cmdline(), process.environ()))
    with zcluster.connect() as client:
        assert SECRET not in repr((client, client.systems, client.kv, client.kv.list(""), client.stream("bills")))
