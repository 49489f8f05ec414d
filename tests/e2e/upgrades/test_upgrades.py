"""The upgrade steps of docs/upgrading.md, with a job, a service and a consumer deployed."""

from __future__ import annotations

import json
import pickle
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import zcluster
from tests.e2e.releases import Installation, Release, listed_releases
from tests.polling import until
from tests.protocols import recording
from tests.protocols.inventory import PROTOCOLS
from zcluster.admin import lifecycle
from zcluster.api import Client
from zcluster.release import moved
from zcluster.system import process as system
from zcluster.tasks.actor_hosting.files import Recipe
from zcluster.tasks.protocol import PROTOCOL, PYTHON
from zcluster.version import UNKNOWN, is_older

WAIT_S = 120
EARLIER = [release for release in listed_releases()[1:] if release.printed_version != UNKNOWN]
"""The releases from 0.4.0 on, which can deploy the whole application."""
REPLACEABLE = [release for release in EARLIER if not is_older(release.number, "0.5.0")]
"""The releases whose running processes outlast an installation in place."""
TASK_AND_ACTOR = """
import collections, zcluster
client = zcluster.connect()
for call in (lambda: client.submit(lambda: 2), lambda: client.actor(collections.Counter, "ab").total()):
    try:
        print(call().result(60))
    except zcluster.Conflict as error:
        print("refused" if "older version" in str(error) else error)
"""
TASK_WITH_CLIENT = """
import zcluster
client = zcluster.connect()
records = list(client.stream("clicks").read())
compare = client.submit(lambda client, given: list(client.stream("clicks").read()) == given, client, records)
print(len(records) > 0 and compare.result(60))
"""
MAPS_OF_RECORDS = """
import collections, dataclasses, zcluster
Pair = collections.namedtuple("Pair", "x y")
@dataclasses.dataclass(slots=True)
class Slotted: x: int; y: list
@dataclasses.dataclass(slots=True, frozen=True)
class Frozen: x: int; y: list
client = zcluster.connect()
for kind in (Pair, Slotted, Frozen):
    records = [kind(number, [number]) for number in range(110)]
    print(list(client.map(lambda record: record, records, chunksize=100, timeout=60)) == records)
"""


@pytest.fixture(autouse=True)
def stopped_afterwards(private_home: Path) -> Iterator[None]:
    yield
    lifecycle.down("default", 0, purge=True)


def start_shop(installation: Installation) -> Client:
    installation.command("up", "--nodes", "1", "--workers", "1", "--wait", "2m")
    installation.command("deploy", "shop", "--timeout", "2m")
    return zcluster.connect()


def check_shop(client: Client, number: int, version: str) -> None:
    """Use each part for the `number`-th time. It must run on this version, and do its work once."""
    client.stream("clicks").append(b"click", timeout=WAIT_S)
    assert client.jobs.enqueue("shop:order", number).result(WAIT_S) == version
    assert client.kv.get(f"orders/{number}") == b"1"
    assert client.service("Shop", timeout=WAIT_S).version().result(WAIT_S) == version
    until(lambda: client.kv.get("clicks") == str(number).encode(), WAIT_S)


def has_our_task_protocol(installation: Installation) -> bool:
    return installation.python("-c", "from zcluster.tasks.protocol import PROTOCOL; print(PROTOCOL)") == str(PROTOCOL)


def check_tasks_across_releases(installation: Installation, shares_tasks: bool) -> None:
    """A program of another release than the cluster's gets its results, or is told to upgrade."""
    assert installation.python("-c", TASK_AND_ACTOR).split() == ["2" if shares_tasks else "refused"] * 2
    if shares_tasks:
        assert installation.python("-c", MAPS_OF_RECORDS).split() == ["True"] * 3
        assert installation.python("-c", TASK_WITH_CLIENT) == "True"


def restart_across_task_protocols(installation: Installation, client: Client, release: Release) -> None:
    """Commands that would strand the deployed jobs are refused, and `restart` replaces the job runners too."""
    with pytest.raises(AssertionError, match="shop was not restarted"):
        installation.command("restart", "jobs")
    with pytest.raises(AssertionError, match="would stop the deployed jobs"):
        installation.command("config", "set", "queue_max", "5000")
    assert client.jobs.enqueue("shop:order", 0).result(WAIT_S) == release.printed_version
    payment = client.jobs.enqueue("shop:pay")
    until(lambda: payment.info().progress, WAIT_S)
    installation.command("restart", "n1,router")  # as if the next command had been interrupted
    assert f"the job {payment.id} of shop:pay has rerun=False" in installation.last_stderr
    installation.command("restart")


def restart_and_deploy(installation: Installation, client: Client, release: Release) -> None:
    """With the same task protocol, the old job runner goes on until the deploy."""
    installation.command("restart")
    assert client.jobs.enqueue("shop:order", 0).result(WAIT_S) == release.printed_version
    installation.command("deploy", "shop", "--timeout", "2m")


@pytest.mark.deep(keep=[EARLIER[0].number])
@pytest.mark.parametrize("release", REPLACEABLE, ids=lambda release: release.number)
def test_a_released_cluster_is_upgraded_in_place_while_it_runs(
    tmp_path: Path, private_home: Path, release: Release
) -> None:
    installation = Installation(tmp_path / "env")
    installation.install_release(release)
    shares_tasks = has_our_task_protocol(installation)
    with start_shop(installation) as client:
        installation.install_current()
        check_shop(client, 1, release.printed_version)
        check_tasks_across_releases(installation, shares_tasks)
        if shares_tasks:
            restart_and_deploy(installation, client, release)
        else:
            restart_across_task_protocols(installation, client, release)
        installation.forget_unpickled_names()
        installation.install_unusable()  # this release, too, must outlast the next installation, and crashes after it
        check_shop(client, 2, zcluster.__version__)
        assert client.jobs.enqueue("shop:spawn").result(WAIT_S) == 0
        for pid, marks in system.find_processes(private_home / "default"):
            if marks.get("ZCLUSTER_PROCESS") != "supervisor":
                system.kill_pid(pid)
        check_shop(client, 3, zcluster.__version__)

        installation.install_release(release)
        outdated = json.loads(installation.command("status", "--json"))["outdated"]
        assert outdated["supervisor"] == zcluster.__version__

    recorded = {word for protocol in PROTOCOLS for word in recording.read(protocol).split()}
    unrecorded = {name for name in installation.unpickled_names() if current_name(name) not in recorded}
    assert not unrecorded, "add these to a protocol in tests/protocols/inventory.py"


def current_name(name: str) -> str:
    return moved._translate(name, moved.MOVES) or name


@pytest.mark.deep(keep=[release.number for release in EARLIER[:3]])
@pytest.mark.parametrize("release", EARLIER, ids=lambda release: release.number)
def test_a_released_cluster_is_upgraded_from_a_new_environment(tmp_path: Path, release: Release) -> None:
    old = Installation(tmp_path / "old")
    new = Installation(tmp_path / "new")
    old.install_release(release)
    shares_tasks = has_our_task_protocol(old)
    with start_shop(old) as client:
        check_shop(client, 1, release.printed_version)
        new.install_current()
        check_tasks_across_releases(new, shares_tasks)
        if shares_tasks:
            restart_and_deploy(new, client, release)
        else:
            new.command("restart")
        check_tasks_across_releases(old, shares_tasks)
        old.install_unusable()
        check_shop(client, 2, zcluster.__version__)


@pytest.mark.deep(keep=[EARLIER[0].number])
@pytest.mark.parametrize("release", EARLIER, ids=lambda release: release.number)
def test_a_released_cluster_is_upgraded_in_place_while_it_is_down(tmp_path: Path, release: Release) -> None:
    installation = Installation(tmp_path / "env")
    installation.install_release(release)
    with start_shop(installation) as client:
        check_shop(client, 1, release.printed_version)
        waiting = client.jobs.enqueue("shop:order", 0)
        installation.command("down")
        installation.install_current()
        installation.command("up", "--wait", "2m")
        check_shop(client, 2, zcluster.__version__)
        waiting.result(WAIT_S)
        assert client.kv.get("orders/0") == b"1"


def test_a_named_actor_of_task_protocol_5_comes_back(private_home: Path) -> None:
    cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 1}, WAIT_S)
    kept = shutil.copytree(Path(__file__).parents[2] / "data" / "actor-protocol-5", private_home / "default" / "actors")
    (record_file,) = kept.glob("*.json")
    record_file.write_text(json.dumps(json.loads(record_file.read_text()) | {"python": PYTHON}))  # it has no bytecode
    use_this_import_path(record_file.with_suffix(".recipe"))
    cluster.restart("router")
    with cluster.connect() as client:
        until(client.actors.list, WAIT_S)
        assert client.actors.get("keeper").most_common().result(WAIT_S) == [("a", 1), ("b", 1), ("c", 1)]


def use_this_import_path(file: Path) -> None:
    """Replace the directories of the recipe's creator, which this machine lacks."""
    recipe = msgspec.msgpack.decode(file.read_bytes(), type=Recipe)
    program = pickle.loads(recipe.definitions[0].blob)
    environment = program.environment._replace(path=sys.path, cwd=str(file.parent))
    blob = pickle.dumps(program._replace(environment=environment))
    recipe.definitions[0] = msgspec.structs.replace(recipe.definitions[0], blob=blob)
    file.write_bytes(msgspec.msgpack.encode(recipe))
