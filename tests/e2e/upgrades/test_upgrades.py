"""The procedures of docs/upgrading.md, with a job, a service and a consumer deployed, and a named actor."""

from __future__ import annotations

import json
import pickle
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import zcluster
from tests.e2e.releases import Installation, Release, earlier_releases
from tests.polling import until
from tests.protocols import recording
from tests.protocols.inventory import PROTOCOLS
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.api import Client
from zcluster.host.release import moved
from zcluster.system import process as system
from zcluster.tasks.actor_hosting.files import Recipe
from zcluster.tasks.protocol import PROTOCOL, PYTHON
from zcluster.version import UNKNOWN, is_too_old

WAIT_S = 120
EARLIER = [release for release in earlier_releases() if release.printed_version != UNKNOWN]
"""The releases from 0.4.0 on, which can deploy the whole application."""
ROLLING = [release for release in EARLIER if not is_too_old(release.number)]
"""The releases that are upgraded while they run."""
USE_SHOP = """
import sys, time, zcluster
number = int(sys.argv[1])
client = zcluster.connect()
client.stream("clicks").append(b"click", timeout=120)
print(client.jobs.enqueue("shop:order", number).result(120), client.kv.get(f"orders/{number}").decode())
print(client.service("Shop", timeout=120).version().result(120))
while int(client.kv.get("clicks") or 0) < number:
    time.sleep(0.02)
print(client.kv.get("clicks").decode())
"""
CREATE_ACTOR = """
import shop, zcluster
print(zcluster.connect().options(name="greeter", restarts=10).actor(shop.Greeter, "hello").greet().result(120))
"""
USE_ACTOR = "import zcluster; print(zcluster.connect().actors.get('greeter').greet().result(120))"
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


def start_shop(installation: Installation, nodes: int = 1) -> Client:
    installation.command("up", "--nodes", str(nodes), "--workers", "1", "--wait", "2m")
    installation.command("deploy", "shop", "--timeout", "2m")
    return zcluster.connect()


def check_shop(program: Installation | None, number: int, version: str) -> None:
    """Use each part for the `number`-th time. It must run on this version, and do its work once.

    The caller is a program of this installation, or else of the code under test.
    """
    arguments = ["-c", USE_SHOP, str(number)]
    output = program.python(*arguments) if program else run_current(*arguments)
    assert output.split() == [version, "1", version, str(number)]


def run_current(*arguments: str) -> str:
    return subprocess.check_output([sys.executable, *arguments], text=True, timeout=300).strip()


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
    for command in ("config set queue_max 5000", "config set leases_max 5000", "deploy shop"):
        with pytest.raises(AssertionError, match="nothing was changed"):
            installation.command(*command.split())
    assert json.loads(installation.command("status", "--json"))["outdated"]["supervisor"] == release.printed_version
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


@pytest.mark.parametrize("release", ROLLING, ids=lambda release: release.number)
def test_a_released_cluster_is_upgraded_in_place_while_it_runs(
    tmp_path: Path, private_home: Path, release: Release
) -> None:
    installation = Installation(tmp_path / "env")
    installation.install_release(release)
    shares_tasks = has_our_task_protocol(installation)
    with start_shop(installation) as client:
        check_shop(installation, 1, release.printed_version)
        assert installation.python("-c", CREATE_ACTOR) == f"hello {release.printed_version}"
        installation.install_current()
        check_tasks_across_releases(installation, shares_tasks)
        if shares_tasks:
            restart_and_deploy(installation, client, release)
        else:
            restart_across_task_protocols(installation, client, release)
        installation.forget_unpickled_names()
        installation.install_unusable()  # this release, too, must outlast the next installation, and crashes after it
        check_shop(None, 2, zcluster.__version__)
        assert run_current("-c", USE_ACTOR) == f"hello {zcluster.__version__}"
        assert client.jobs.enqueue("shop:spawn").result(WAIT_S) == 0
        for pid, marks in system.find_processes(private_home / "default"):
            if marks.get("ZCLUSTER_PROCESS") != "supervisor":
                system.kill_pid(pid)
        check_shop(None, 3, zcluster.__version__)

        installation.install_release(release)
        outdated = json.loads(installation.command("status", "--json"))["outdated"]
        assert outdated["supervisor"] == zcluster.__version__

    recorded = {word for protocol in PROTOCOLS for word in recording.read(protocol).split()}
    unrecorded = {name for name in installation.unpickled_names() if current_name(name) not in recorded}
    assert not unrecorded, "add these to a protocol in tests/protocols/inventory.py"


def current_name(name: str) -> str:
    return moved._translate(name, moved.MOVES) or name


@pytest.mark.medium(guide="upgrading.md", only=[ROLLING[0].number])
@pytest.mark.parametrize("release", ROLLING, ids=lambda release: release.number)
def test_a_released_cluster_is_upgraded_from_a_new_environment(tmp_path: Path, release: Release) -> None:
    old = Installation(tmp_path / "old")
    new = Installation(tmp_path / "new")
    old.install_release(release)
    shares_tasks = has_our_task_protocol(old)
    with start_shop(old, nodes=3) as client:
        check_shop(old, 1, release.printed_version)
        assert old.python("-c", CREATE_ACTOR) == f"hello {release.printed_version}"
        new.install_current()
        check_tasks_across_releases(new, shares_tasks)
        if shares_tasks:
            restart_and_deploy(new, client, release)
        else:
            new.command("restart")
        check_tasks_across_releases(old, shares_tasks)
        old.install_unusable()
        check_shop(new, 2, zcluster.__version__)
        assert new.python("-c", USE_ACTOR) == f"hello {zcluster.__version__}"
        assert json.loads(new.command("status", "--json"))["outdated"] == {}


@pytest.mark.parametrize(
    "release", [one for one in ROLLING if one.number == "0.12.0"], ids=lambda release: release.number
)
def test_older_nodes_keep_cuts_and_refuse_drops(tmp_path: Path, private_home: Path, release: Release) -> None:
    def cuts_at(node: str) -> set[str | None]:
        cluster.wait(node, WAIT_S)
        return {rule.peer for rule in cluster.ask_status([node]).nodes[node].faults} & set(cluster.nodes)

    old = Installation(tmp_path / "old")
    old.install_release(release)
    old.command("up", "--workers", "0", "--wait", "2m")
    cluster = Cluster(private_home / "default")
    for renewed, still_old in (("n1", "n1 n2 n3"), ("n2", "n2 n3")):
        for control in (cluster.drop, cluster.allow):
            with pytest.raises(zcluster.NotSupported, match=f"runs on {still_old};"):
                control("n1", "n2", kinds="Heartbeat")
        for step in (cluster.hold_elections, lambda: cluster.campaign("n1"), lambda: cluster.checkpoint(trim=True)):
            with pytest.raises(zcluster.NotSupported, match=f"runs on {still_old};"):
                step()
        cluster.isolate("n1")
        cluster.isolate("n2", direction="in")
        cluster.restart(renewed)
        assert [cuts_at(node) for node in cluster.nodes] == [{"n2", "n3"}, {"n1", "n3"}, {"n1", "n2"}]
        cluster.partition("n3")
        assert [cuts_at(node) for node in cluster.nodes] == [{"n3"}, {"n3"}, {"n1", "n2"}]
        cluster.heal()
        cluster.wait_leader(WAIT_S)
        assert not any(map(cuts_at, cluster.nodes))


@pytest.mark.deep(keep=[release.number for release in EARLIER[:2]])
@pytest.mark.parametrize("release", EARLIER, ids=lambda release: release.number)
def test_a_released_cluster_is_upgraded_in_place_while_it_is_down(tmp_path: Path, release: Release) -> None:
    installation = Installation(tmp_path / "env")
    installation.install_release(release)
    with start_shop(installation) as client:
        check_shop(installation, 1, release.printed_version)
        waiting = client.jobs.enqueue("shop:order", 0)
        installation.command("down")
        installation.install_current()
        installation.command("up", "--wait", "2m")
        check_shop(None, 2, zcluster.__version__)
        waiting.result(WAIT_S)
        assert client.kv.get("orders/0") == b"1"


@pytest.mark.parametrize("protocol", [5, 8])
def test_a_stored_named_actor_comes_back(private_home: Path, protocol: int) -> None:
    cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 1}, WAIT_S)
    sample = Path(__file__).parents[2] / "data" / f"actor-protocol-{protocol}"
    kept = shutil.copytree(sample, private_home / "default" / "actors")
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
