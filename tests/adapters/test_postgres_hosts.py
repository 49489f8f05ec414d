"""Commands with the address of PostgreSQL, and clusters that keep their data there. No output shows the password."""

from __future__ import annotations

import asyncio
import json
import pickle
from collections.abc import Callable, Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

import zcluster
from tests.adapters import shared_servers
from tests.adapters.postgres_server import PostgreSQL, new_schema
from tests.adapters.shared_scenarios import FOR_DATA, SHOP, named
from tests.polling import until
from tests.ports import free_ports
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.cli.dashboard.server import ANSWERS, Dashboard
from zcluster.cli.dashboard.view import Language
from zcluster.cli.observe.events import sentence
from zcluster.system import shared_data

Command = Callable[..., str]


@pytest.fixture(scope="module")
def command(postgres: PostgreSQL, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Command]:
    """Runs commands in a directory of their own, with a home whose clusters are removed at the end."""

    def run(line: str, code: int = 0) -> str:
        output = (shared_servers.program if line.startswith("up") else shared_servers.command)(line, code)
        assert postgres.password not in output
        return output

    directory = tmp_path_factory.mktemp("postgres-hosts")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZCLUSTER_HOME", str(directory / "home"))
        patch.chdir(directory)
        yield run
        for cluster in lifecycle.clusters():
            lifecycle.down(cluster["cluster"], 0, purge=True)


@pytest.fixture(scope="module")
def host(postgres: PostgreSQL, command: Command) -> Cluster:
    """The default cluster, with a gateway. Its shop has booked the order "tea"."""
    address = postgres.address()
    Path("shop.py").write_text(SHOP)
    assert "(shared)" in command(f"up -n 1 --workers 1 --gateway {free_ports(1)[0]} --kv {address}")
    command("deploy shop")
    with zcluster.connect(address) as direct:
        direct.jobs.enqueue("shop:bill", "tea").result(60)
        until(lambda: direct.kv.get("booked") == b"tea")
    return named("default")


def test_commands_for_data_take_the_address(
    postgres: PostgreSQL, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = postgres.address().replace("postgresql://", "postgres://")
    monkeypatch.setenv("ZCLUSTER_NAME", address)
    monkeypatch.setenv("ZCLUSTER_STREAMS", "nats://unused.invalid")
    command("streams append spare several values")
    with zcluster.connect() as client:
        client.stream("orders").append(b"earliest")
        client.stream("orders").group("billing").seek("start")
    for name, (arguments, expected) in FOR_DATA.items():
        brief = "--for 1ms" if name.endswith("trend") else ""
        assert expected in command(f"-c {address} {name} {arguments} {brief}"), name
    assert "up --kv postgresql://" in command("status", 2)


@pytest.mark.medium(guide="several-hosts.md")
def test_every_client_of_a_host_uses_the_database(postgres: PostgreSQL, host: Cluster) -> None:
    with zcluster.connect() as client:
        assert client.submit(lambda: zcluster.connect().kv.get("booked")).result(60) == b"tea"
        assert client.service("Desk").booked().result(60) == b"tea"
        assert asyncio.run(client.aio.stream("bills").info()).end == 1
        pickled = pickle.dumps(client)
    assert postgres.password.encode() not in pickled
    with pickle.loads(pickled) as other:
        assert other.systems.streams is other.systems.store
        assert other.kv.get("booked") == b"tea"


def test_the_tools_show_the_database(postgres: PostgreSQL, host: Cluster, command: Command) -> None:
    status = host.describe()
    assert status.problems == [] and status.stream_count >= 1 and status.shared_data.size_bytes > 0
    schema = shared_data.read_addresses(host.spec).kv.partition("schema=")[2]
    postgres.execute(f"update {schema}.head set went_back_ms = extract(epoch from now() - interval '150 min') * 1000")
    output = command("status --strict", 8)
    assert "fsync off" in output and "older copy of the data, as a client noticed 2h" in output
    metrics = command("metrics")
    assert 'zcluster_shared_data_up{cluster="default",system="postgresql"} 1' in metrics
    assert "zcluster_postgresql_bytes{" in metrics and 'stream="bills"' in metrics and "zcluster_etcd" not in metrics
    with Dashboard(host, Language("zcluster", sentence), 0) as dashboard:
        shown = repr((dashboard.state(), ANSWERS["/streams"](dashboard, {})))
    assert "shop:bill" in shown and "books" in shown and postgres.password not in shown


def test_the_gateway_applies_a_keyed_append_once(host: Cluster, command: Command) -> None:
    token = command("tokens add web --write streams/clicks").strip()
    headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": "first"}
    headers["Content-Type"] = "application/vnd.zcluster.records+json"
    body = json.dumps({"records": [{"value": "one"}, {"value": "two"}]})
    with closing(HTTPConnection(host.describe().gateway.url.removeprefix("http://"), timeout=60)) as connection:
        for _ in range(2):
            connection.request("POST", "/v1/streams/clicks", body, headers)
            response = connection.getresponse()
            answer = response.read()
            assert response.status == 200, answer
    with zcluster.connect() as client:
        assert [record.value for record in client.stream("clicks").read()] == [b"one", b"two"]


def test_variables_are_remembered_except_for_the_password(
    postgres: PostgreSQL, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as first:
        for name, value in {"HOST": "127.0.0.1", "PORT": postgres.port, "USER": "shop"}.items():
            first.setenv(f"PG{name}", str(value))
        first.setenv("PGPASSWORD", postgres.password)
        output = command(f"up -c blue -n 1 --workers 0 --kv postgresql:///shop?schema={new_schema()}")
    assert "does not remember PGPASSWORD" in output
    assert postgres.password not in (named("blue").directory / shared_data.FILE).read_text()
    command("-c blue down")

    assert "PGPASSWORD is missing" in command("up -c blue")
    assert "postgresql_unusable" in command("-c blue status --json", 4)
    assert 'zcluster_shared_data_up{cluster="blue",system="postgresql"} 0' in command("-c blue metrics")
    monkeypatch.setenv("PGPASSWORD", postgres.password)
    command("-c blue put colour blue")
