"""Every command works with the address of etcd, refuses it in words, or has no use for it. None shows its password."""

from __future__ import annotations

import subprocess
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import zcluster
from tests.adapters.shared_scenarios import FOR_DATA
from tests.adapters.shared_servers import SECRET, Servers, command, program, protected_servers
from zcluster.cli.main import root

TESTED_APART = {"jobs output", "streams replay-dead", "lock", "run", "shell", "watch", "gateway", "restore", "doctor"}
WITHOUT_CLUSTER = {
    "demo",
    "ls",
    "sim",
    "check",
    "completion",
    "version",
    "help",
    "config",
    "config show",
    "bench",
    "bench compare",
    "stage",  # only its subcommands do something
}
ARGUMENTS = {
    "actors end": "--all",
    "tasks cancel": "1",
    "scale": "3",
    "messages": "--for 1s",
    "slow": "n1 5ms",
    "flaky": "n1 1%",
    "partition": "n1 n2",
    "submit": "math:factorial 3",
    "config set": "leases_max 500",
    "mapreduce": "--input 0.conf --output out --mapper cat",
}
"""For the commands that "n1" as each required argument does not satisfy."""


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    with protected_servers(tmp_path_factory.mktemp("addresses")) as started:
        yield started


def all_commands(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        found = group.get_command(context, name)
        assert found is not None
        yield prefix + name, found
        if isinstance(found, click.Group):
            yield from all_commands(found, f"{name} ")


def test_commands_for_data_take_addresses(servers: Servers) -> None:
    with zcluster.connect(servers.kv, streams=servers.streams) as client:
        client.stream("orders").append(b"earliest")
        client.stream("spare").append(b"")
        client.stream("orders").group("billing").seek("start")
    for name, (arguments, expected) in FOR_DATA.items():
        assert expected in command(f"-c {servers.kv} {name} {arguments} --streams {servers.streams}"), name
    assert "cluster" in command(f"-c {servers.kv} jobs output welcome", 6)
    assert "different systems" in command(
        f"-c {servers.kv} --streams {servers.streams} streams replay-dead orders billing", 6
    )


def test_all_other_commands_refuse_an_address(servers: Servers) -> None:
    commands = dict(all_commands(root))
    errors = {}
    for name in sorted(commands.keys() - FOR_DATA.keys() - TESTED_APART - WITHOUT_CLUSTER):
        required = ["n1" for one in commands[name].params if isinstance(one, click.Argument) and one.required]
        arguments = ARGUMENTS.get(name, " ".join(required))
        errors[name] = command(f"-v -c {servers.kv} {name} {arguments}", 2)
    assert not [error for error in errors.values() if "holds only data" not in error]
    assert "holds only data" in command(f"-c {servers.kv} doctor", 8)


def test_children_get_the_addresses(servers: Servers) -> None:
    script = "import zcluster; print('offset', zcluster.connect().stream('children').append(b''))"
    Path("script.py").write_text(script)
    for offset, words in enumerate(["run --json script.py", f"lock door -- {sys.executable} script.py", "shell"]):
        assert f"offset {offset}" in program(f"-c {servers.kv} --streams {servers.streams} {words}", stdin=script)


def test_variables_name_the_addresses(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_NAME", servers.kv)
    assert "--streams" in command("streams append named one", 6)
    monkeypatch.setenv("ZCLUSTER_STREAMS", servers.streams)
    command("streams append named", stdin="two\nlines\n")
    command("config show --origin")
    with zcluster.LazyClient() as client:
        assert client.stream("named").append(b"third") == 2
        assert SECRET not in repr(client)
        revision = client.kv.put("watched", b"seen")
    words = [sys.executable, "-m", "zcluster", "watch", "watched", "--since", str(revision - 1)]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as watcher:
        assert watcher.stdout is not None and "put\twatched" in watcher.stdout.readline()


def test_streams_without_an_address_of_etcd_are_refused(servers: Servers) -> None:
    for name in ("streams", "streams read a", "status"):
        assert "--streams goes with" in command(f"{name} --streams {servers.streams}", 2)


@pytest.mark.parametrize(
    "form",
    [
        "{scheme}://root:wrong{secret}@{host}",
        "{scheme}x://root:{secret}@{host}",
        "{scheme}:/root:{secret}@{host}",
        "{scheme}//{secret}@{host}",
        "root:{secret}@{host}",
        "{scheme}://root:{secret}",
        "{scheme}://root:{secret}{host}",
        "{scheme}://root:{secret}/{secret}@{host}",
        "{scheme}://{secret}?{secret}@{host}",
        "{scheme}://root:{secret}@{secret}@{host}x",
        "{scheme}://root:{secret}@{host},{scheme}://root:{secret}@{host}",
        "{scheme}://{host}?password={secret}",
    ],
)
def test_a_wrong_address_is_reported_without_its_password(servers: Servers, form: str) -> None:
    kv = form.format(scheme="etcd", secret=SECRET, host=servers.etcd.address.removeprefix("etcd://"))
    streams = form.format(scheme="nats", secret=SECRET, host=servers.nats.address.removeprefix("nats://"))
    for name, nats in ((kv, None), (servers.kv, streams)):
        with pytest.raises(zcluster.InvalidInput) as caught, zcluster.connect(name, streams=nats) as client:
            client.kv.get("a")
        assert SECRET not in "".join(traceback.format_exception(caught.value))
    for line in (f"-c {kv} get a", f"-c {kv} status", f"-c {streams} down", f"up --kv {kv}", f"up --kv {streams}"):
        command(f"-v {line}", 2)


def test_an_address_in_the_wrong_place_is_reported_without_its_password(servers: Servers) -> None:
    for line in ("{} status", "up {}", "up --nodes {}", "up --kvv={}", "up --config {}", "check {}", "up --engine={}"):
        command(line.format(servers.kv), 2)
        command("--json " + line.format(servers.streams), 2)
