"""Streams on NATS when servers, connections and other programs interfere. `stream_promises` has the ordinary calls."""

from __future__ import annotations

import asyncio
import gc
import os
import threading
import uuid
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import zcluster
from tests.adapters.certificates import certify
from tests.adapters.conftest import missing
from tests.adapters.nats_servers import NatsServers
from tests.adapters.relay import Relay
from tests.adapters.stream_promises import PATIENCE_S, fresh_stream, offsets
from tests.polling import until
from zcluster.adapters.nats.address import parse

pytestmark = pytest.mark.skipif(bool(missing("nats")), reason=missing("nats") or "")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Path]:
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        yield cluster.directory


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[NatsServers]:
    with NatsServers(tmp_path) as servers:
        yield servers


@pytest.fixture
def client(cluster: Path, servers: NatsServers) -> Iterator[zcluster.Client]:
    with zcluster.connect(cluster, streams=servers.address) as client:
        yield client


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "zcluster-nats"]


def test_address_has_servers_login_and_options() -> None:
    address = parse("nats://ada:p%40ss@one:1,two,[::1]:3?replicas=5")
    assert address.targets == ("one:1", "two:4222", "[::1]:3")
    assert (address.login, address.replicas) == ({"user": "ada", "password": "p@ss"}, 5)
    assert parse("nats://secret@one").login == {"token": "secret"}


@pytest.mark.parametrize(
    "address", ["nats://", "etcd://host", "nats://host:x", "nats://host/a", "nats://host?replicas=6", "nats://h?a=1", 7]
)
def test_bad_address_is_refused(address: str) -> None:
    with pytest.raises(zcluster.InvalidInput):
        parse(address)


def test_failed_connect_says_why_and_leaves_nothing(cluster: Path, tmp_path: Path) -> None:
    before = threads()
    with NatsServers(tmp_path, settings="authorization { user: ada, password: right }") as servers:
        with pytest.raises(zcluster.InvalidInput, match="login") as error:
            zcluster.connect(cluster, streams=servers.address.replace("//", "//ada:wrong@"))
        assert "wrong" not in str(error.value)
        address = servers.address.replace("//", "//ada:right@")
        with pytest.raises(zcluster.InvalidInput, match="streams="):
            zcluster.connect(address)
        with pytest.raises(zcluster.NotRunning):
            zcluster.connect(tmp_path / "no-cluster", streams=address)
        with zcluster.connect(cluster, streams=address) as client:
            assert client.stream("s").append(b"") == 0
    with pytest.raises(zcluster.NotRunning, match="cannot connect to NATS"):
        zcluster.connect(cluster, streams=address)
    assert threads() == before


def test_both_sides_of_tls_are_checked(cluster: Path, tmp_path: Path) -> None:
    (server, server_key), (user, user_key) = certify(tmp_path / "server"), certify(tmp_path / "user")
    files = f'cert_file: "{server}", key_file: "{server_key}", ca_file: "{user}"'
    with NatsServers(tmp_path, settings=f"tls {{ {files}, verify: true, timeout: 60 }}") as servers:
        with zcluster.connect(cluster, streams=f"{servers.address}?ca={server}&cert={user}&key={user_key}") as client:
            assert client.stream("s").append(b"") == 0
        for wrong in ("", f"?ca={server}", f"?ca={user}&cert={user}&key={user_key}"):
            with pytest.raises(zcluster.NotRunning):
                zcluster.connect(cluster, streams=servers.address + wrong)
        with pytest.raises(zcluster.InvalidInput, match=r"missing\.pem"):
            zcluster.connect(cluster, streams=f"{servers.address}?ca=missing.pem")


def test_records_are_in_nats_and_keys_and_tasks_in_the_cluster(cluster: Path, client: zcluster.Client) -> None:
    stream = fresh_stream(client)
    assert client.options(retries=1).submit(stream.append, b"from a task").result(PATIENCE_S) == 0
    with stream.group("readers") as group:
        batch = group.next(PATIENCE_S)
        with batch.transaction() as step:
            step.put(stream.name, batch[0].value)
    with zcluster.connect(cluster) as plain:
        assert plain.streams() == []
        assert plain.kv.get(stream.name) == b"from a task"


@zcluster.job
def append_in_a_job(name: str) -> int:
    return zcluster.current_job().client.stream(name).append(b"from a job")


def test_jobs_get_the_streams_of_their_runner(client: zcluster.Client) -> None:
    stream = fresh_stream(client, 1)
    with client.jobs.run(append_in_a_job):
        assert client.jobs.enqueue(append_in_a_job, stream.name).result(PATIENCE_S) == 1


@pytest.mark.medium
def test_message_deleted_from_the_middle_is_reported(client: zcluster.Client, servers: NatsServers) -> None:
    stream = fresh_stream(client, 4)
    assert servers.request(f"$JS.API.STREAM.MSG.DELETE.zcluster-{stream.name}", {"seq": 2})["success"]
    reader = stream.read()
    assert next(reader).offset == 0
    with pytest.raises(zcluster.Compacted) as error:
        next(reader)
    assert offsets(stream.read(error.value.first)) == [2, 3]


def test_other_programs_can_publish_but_their_streams_are_left_alone(
    client: zcluster.Client, servers: NatsServers
) -> None:
    stream = fresh_stream(client, 1)
    servers.request(f"zcluster.streams.zcluster-{stream.name}.any", {"a": 1})
    assert [(record.key, record.value) for record in stream.read(1)] == [(None, b'{"a": 1}')]
    servers.request("$JS.API.STREAM.CREATE.zcluster-theirs", {"name": "zcluster-theirs"})
    with pytest.raises(zcluster.Conflict):
        client.stream("theirs").delete()
    assert [info.name for info in client.streams()] == [stream.name]


def test_limits_of_the_server_are_clear_errors(client: zcluster.Client) -> None:
    stream = fresh_stream(client)
    with pytest.raises(zcluster.TooLarge, match="max_payload"):
        stream.append(bytes(1 << 20))  # only its headers exceed the limit
    with pytest.raises(zcluster.LimitReached):
        stream.configure(max_bytes=1 << 40)
    with pytest.raises(zcluster.LimitReached):
        for _ in range(70):
            stream.append(bytes(1_000_000), timeout=PATIENCE_S)
    assert stream.info().first == 0
    assert len(stream.fetch(timeout=PATIENCE_S).records) < 60


@pytest.mark.medium
def test_append_whose_answer_is_lost_is_stored_once(cluster: Path, servers: NatsServers) -> None:
    with (
        Relay(servers.ports[0]) as relay,
        zcluster.connect(cluster, streams=f"nats://{relay.address}") as client,
        ThreadPoolExecutor(1) as thread,
    ):
        stream = fresh_stream(client, 1)
        relay.passing.clear()
        appending = thread.submit(stream.append, b"once", timeout=PATIENCE_S)
        with zcluster.connect(cluster, streams=servers.address) as direct:  # the record is stored, its answer held
            until(lambda: direct.stream(stream.name).info().end == 2)
        relay.break_connections()
        assert appending.result() == 1
        assert stream.info().end == 2
        relay.passing.clear()
        with pytest.raises(zcluster.Unknown):
            stream.append(b"perhaps", timeout=0.2)
        relay.passing.set()


@pytest.mark.parametrize("timeout", [PATIENCE_S, 0.3])
def test_slow_link_carries_each_record_once(
    cluster: Path, client: zcluster.Client, servers: NatsServers, monkeypatch: pytest.MonkeyPatch, timeout: float
) -> None:
    """Each record takes longer than a request has for its answer, and than the shorter timeout."""
    monkeypatch.setattr("zcluster.adapters.nats.connection.ANSWER_S", 0.2)
    name, values = fresh_stream(client).name, [bytes([number]) * 300_000 for number in range(3)]
    for value in values:
        client.stream(name).append(value)
    with (
        Relay(servers.ports[0], bytes_per_s=1_000_000) as relay,
        zcluster.connect(cluster, streams=f"nats://{relay.address}") as slow,
    ):
        read: list[bytes] = []

        def has_read_all() -> bool:
            with suppress(zcluster.Timeout):
                read.extend(record.value for record in slow.stream(name).fetch(len(read), timeout=timeout).records)
            return len(read) == len(values)

        until(has_read_all)
    assert read == values
    assert relay.answered_bytes < 1_500_000  # each record takes 400,000 in base64


def test_request_that_the_server_drops_is_sent_again(
    client: zcluster.Client, servers: NatsServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zcluster.adapters.nats.connection.ANSWER_S", 0.2)
    with servers.refusing("zcluster.streams.>", code=None, times=1):
        assert fresh_stream(client).append(b"once", timeout=PATIENCE_S) == 0


@pytest.mark.parametrize(("code", "error"), [(10167, zcluster.Busy), (10158, zcluster.Unknown)])
def test_append_tries_again_while_the_server_asks_for_that(
    client: zcluster.Client, servers: NatsServers, monkeypatch: pytest.MonkeyPatch, code: int, error: type[Exception]
) -> None:
    monkeypatch.setattr("zcluster.adapters.nats.connection.RETRY_S", PATIENCE_S)  # the last attempt gets its answer
    stream = fresh_stream(client, 1)
    config = servers.request(f"$JS.API.STREAM.INFO.zcluster-{stream.name}")["config"]
    deaf = config | {"subjects": [config["subjects"][0].replace("any", "none")]}
    assert "error" not in servers.request(f"$JS.API.STREAM.UPDATE.zcluster-{stream.name}", deaf)
    with servers.refusing("zcluster.streams.>", code, times=1000), pytest.raises(error):
        stream.append(b"refused", timeout=1)
    stream.delete()
    with servers.refusing("zcluster.streams.>", code, times=1):
        assert stream.append(b"once", timeout=PATIENCE_S) == 0
    assert stream.info().end == 1


def test_retention_works_with_a_capped_duplicate_window(cluster: Path, tmp_path: Path) -> None:
    with (
        NatsServers(tmp_path, jetstream='limits { duplicate_window: "30s" }') as servers,
        zcluster.connect(cluster, streams=servers.address) as client,
    ):
        stream = fresh_stream(client, 1)
        for max_age, window_s in ((3600, 30), (10, 10), (None, 30)):
            assert stream.configure(max_age=max_age).max_age == max_age
            config = servers.request(f"$JS.API.STREAM.INFO.zcluster-{stream.name}")["config"]
            assert config["duplicate_window"] == window_s * 10**9


@pytest.mark.parametrize("limit", ["max_file: 10MB", "disk_max_stream_bytes: 1MB"])
def test_account_that_requires_max_bytes_loses_no_records(cluster: Path, tmp_path: Path, limit: str) -> None:
    account = f"jetstream {{ max_bytes_required: true, {limit} }}, users: [{{ user: ada, password: word }}]"
    with (
        NatsServers(tmp_path, settings=f"accounts {{ A {{ {account} }} }}\nno_auth_user: ada") as servers,
        zcluster.connect(cluster, streams=servers.address) as client,
    ):
        stream = fresh_stream(client)
        assert [stream.append(bytes(400_000)) for _ in range(2)] == [0, 1]
        with pytest.raises(zcluster.LimitReached):
            stream.append(bytes(400_000))
        assert (stream.info().first, stream.info().max_bytes) == (0, None)
        assert stream.configure(max_bytes=900_000).max_bytes == 900_000
        assert stream.append(bytes(400_000)) == 2
        assert stream.info().first == 1
        assert stream.configure(max_bytes=None).max_bytes is None
        with pytest.raises(zcluster.LimitReached):
            stream.append(bytes(400_000))
        assert client.stream("other").configure(max_bytes=5000).max_bytes == 5000


def test_follower_outlasts_a_restart_of_the_server(client: zcluster.Client, servers: NatsServers) -> None:
    stream = fresh_stream(client, 1)
    with stream.read(follow=True) as reader, ThreadPoolExecutor(1) as thread:
        assert next(reader).offset == 0
        waiting = thread.submit(reader.next, PATIENCE_S)
        servers.kill()
        with pytest.raises(zcluster.Timeout):
            stream.info(timeout=0.2)
        with pytest.raises(zcluster.NoQuorum):
            stream.append(b"never", timeout=0.2)
        servers.start()
        assert stream.append(b"after", timeout=PATIENCE_S) == 1
        assert waiting.result().value == b"after"


def test_sleeping_member_wakes_for_records_also_after_a_restart(client: zcluster.Client, servers: NatsServers) -> None:
    stream = client.stream("sleeper")
    with stream.group("g") as group, ThreadPoolExecutor(1) as pool:
        try:
            for value in (b"before", b"after"):
                waiting = pool.submit(group.next, 60)
                until(lambda: group._member._notices)
                if value == b"after":
                    servers.kill()
                    servers.start()
                stream.append(value, timeout=60)
                assert [record.value for record in waiting.result()] == [value]
                waiting.result().commit()
        finally:
            group.stop()


@pytest.mark.deep
def test_records_outlast_the_leader_of_three_servers(cluster: Path, tmp_path: Path) -> None:
    with NatsServers(tmp_path, 3) as servers, zcluster.connect(cluster, streams=servers.address) as client:
        stream = client.stream("orders")
        assert stream.append(b"0", timeout=PATIENCE_S) == 0
        description = servers.request("$JS.API.STREAM.INFO.zcluster-orders")
        assert description["config"]["num_replicas"] == 3
        with ThreadPoolExecutor(1) as thread:
            appending = thread.submit(lambda: [stream.append(b"%d" % n, timeout=PATIENCE_S) for n in range(1, 300)])
            with stream.read(follow=True) as reader:
                for number in range(300):
                    assert reader.next(PATIENCE_S).value == b"%d" % number
                    if number == 20:
                        servers.kill(int(description["cluster"]["leader"]))
            assert appending.result() == list(range(1, 300))


def test_client_leaves_a_cut_off_server_and_names_it_as_missing(
    cluster: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from zcluster.adapters.nats import connection

    monkeypatch.setitem(connection._OPTIONS, "dont_randomize", True)  # each client begins with server 0
    monkeypatch.setattr(connection, "RETRY_S", PATIENCE_S)  # the last attempt gets its answer
    with NatsServers(tmp_path, 3) as servers:
        with zcluster.connect(cluster, streams=servers.address) as client:
            assert client.stream("orders").append(b"first", timeout=PATIENCE_S) == 0
        servers.stop(0)
        servers.start_cut_off(0)
        with zcluster.connect(cluster, streams=f"{servers.address}?replicas=5") as client:
            assert client.stream("orders").append(b"second", timeout=PATIENCE_S) == 1

            def names_the_missing_servers() -> bool:
                with pytest.raises(zcluster.NoQuorum) as refusal:
                    client.stream("new").append(b"", timeout=1)
                return "needs 5 running servers" in str(refusal.value)

            until(names_the_missing_servers)  # at first, the cluster may still be electing a leader


def test_close_ends_waiting_calls_and_the_thread(cluster: Path, servers: NatsServers) -> None:
    before = threads()
    client = zcluster.connect(cluster, streams=servers.address)
    stream = client.aio.stream(uuid.uuid4().hex)

    async def main() -> None:
        waiting = asyncio.ensure_future(anext(stream.read(follow=True)))
        await stream.info()
        client.close()
        with pytest.raises(zcluster.Closed):
            await waiting

    asyncio.run(main())
    assert threads() == before


def test_dropped_client_ends_its_thread(cluster: Path, servers: NatsServers) -> None:
    before = threads()
    client = zcluster.connect(cluster, streams=servers.address)
    (thread,) = set(threads()) - set(before)
    del client
    gc.collect()
    thread.join(PATIENCE_S)
    assert not thread.is_alive()


def test_forked_child_has_its_own_connection(client: zcluster.Client) -> None:
    stream = fresh_stream(client, 1)
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()
    if child == 0:
        code = 1
        try:
            code = stream.append(b"child") - 1
            client.close()
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    assert stream.append(b"parent") == 2
