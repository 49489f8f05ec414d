"""The supervisor carries out membership changes. A fake leader accepts every request unless a test says otherwise."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from zcluster.admin import directory
from zcluster.base import wire
from zcluster.base.problems import ChangeStep
from zcluster.base.types import SECOND, Configuration
from zcluster.config import JOINING, ClusterSpec, load_spec, make_settings, save_spec
from zcluster.errors import Conflict, Degraded, NoQuorum, Timeout
from zcluster.node.requests import SHOW, decode_membership, encode_configuration
from zcluster.supervisor import reconcile
from zcluster.supervisor.children import ChildProcesses
from zcluster.supervisor.plan import Create, Drop, Enter, after
from zcluster.supervisor.reconcile import Reconciler
from zcluster.system.control import CHANGE_S

pytestmark = pytest.mark.medium

IDLE = ("-c", "import signal; signal.pause()")


class Requests:
    """The supervisor's end of the control socket, as far as it is used here."""

    context: Any = None

    def __init__(self) -> None:
        self.answers: dict[bytes, Any] = {}

    def progress(self, client: bytes, steps: list[ChangeStep]) -> bool:
        return True

    def reply(self, client: bytes, fields: dict[str, Any]) -> None:
        self.answers[client] = fields

    def refuse(self, client: bytes, error: Exception) -> None:
        self.answers[client] = error


class World:
    """A cluster that is a description, idle processes, and n1 as its leader, whose log is `configuration`."""

    def __init__(self, spec: ClusterSpec) -> None:
        self.requests = Requests()
        self.fleet = ChildProcesses(spec, owner=None, commands={"replica": IDLE, "worker": IDLE})
        self.configuration = Configuration(tuple(node.replica_id for node in spec.nodes), index=1)
        self.leads = True
        self.answers = True
        self.fetching_bytes = 0
        self.transfer: dict[str, object] = {}
        self.changes: list[str] = []
        self.objection: tuple[int, object] | None = None  # the kind and the body of the answer to every change
        requests: Any = self.requests
        self.reconciler = Reconciler(self.fleet, requests, note=lambda *_, **__: None, use=self.use)

    def use(self, spec: ClusterSpec) -> None:
        self.fleet.spec = spec

    def run(self, until: Callable[[], object]) -> None:
        """Turns of the supervisor's loop."""
        give_up = time.monotonic() + 10
        while not until():
            assert time.monotonic() < give_up, self.reconciler.describe()
            self.reconciler.turn(time.monotonic_ns())

    def ask(self, verb: Callable[..., None], *arguments: Any) -> Any:
        """Returns: the answer."""
        client = b"%d" % len(self.requests.answers)
        verb(client, *arguments)
        self.run(lambda: client in self.requests.answers)
        return self.requests.answers[client]


def links_of(world: World) -> type:
    class Links:
        """Stands for `probe.Connections`: all replicas whose slots are filled answer at once."""

        next_greeting = float(1 << 32)

        def __init__(self, spec: ClusterSpec, names: list[str], *, context: Any) -> None:
            self.names = names
            self.announced: dict[str, tuple[int, int]] = {}
            self.answers: list[tuple[str, int, int, bytes]] = []

        def interest(self) -> list[Any]:
            return []

        def pump(self, timeout_s: float) -> None:
            alive = [name for name in self.names if world.fleet.children[name].process is not None]
            self.announced = dict.fromkeys(alive, (1 if world.leads else 0, 1))

        def ask(self, name: str, kind: int, request: int, body: bytes) -> bool:
            if kind == wire.STATUS:
                status = {"files": {"fetching_bytes": world.fetching_bytes}, **world.transfer}
                self.answers.append((name, wire.RESULT, request, wire.encode(status)))
                return True
            change = decode_membership(body).change
            if change.action != SHOW and world.objection is not None:
                self.answers.append((name, world.objection[0], request, wire.encode(world.objection[1])))
                return True
            voters = [v for v in world.configuration.voters if v != change.replica]
            if change.action == "promote":
                voters.append(change.replica)
            if change.action != SHOW:
                world.changes.append(f"{change.action} {change.replica}")
                world.configuration = Configuration(tuple(voters), index=world.configuration.index + 1)
            if world.answers:
                answer = encode_configuration(world.configuration)
                self.answers.append((name, wire.RESULT, request, answer))
            return True

        def close(self) -> None:
            pass

    return Links


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    """Three nodes; n1 and n3 run."""
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(tmp_path))
    spec = msgspec.structs.replace(directory.create("c", make_settings(workers=0)), created=True)
    save_spec(spec)
    made = World(spec)
    monkeypatch.setattr(reconcile, "Connections", links_of(made))
    for name in ("n1", "n3"):
        made.fleet.start(made.fleet.children[name], 0)
    yield made
    made.fleet.stop_all(0)
    for child in made.fleet.living():
        assert child.process is not None and child.process.exited(10)
        made.fleet.collect(child, 0)


def test_loop_sleeps_while_asking(world: World) -> None:
    """A leader whose disk is slow, or that is frozen, must not cost a processor."""
    world.answers = False
    world.reconciler.scale(b"a", 2, None)
    world.reconciler.turn(time.monotonic_ns())
    later = time.monotonic_ns() + reconcile.ANSWER_NS // 2
    world.reconciler.turn(later)
    assert world.reconciler.next_deadline() > later


def test_wipe_of_node_started_meanwhile(world: World) -> None:
    world.leads = False
    world.reconciler.wipe(b"a", "n2", 60)
    world.reconciler.turn(time.monotonic_ns())
    world.fleet.start(world.fleet.children["n2"], 0)
    world.leads = True
    world.run(lambda: world.requests.answers)
    with pytest.raises(Conflict, match="n2 is running; stop it first"):
        raise world.requests.answers[b"a"]
    assert load_spec(world.fleet.spec.directory) == world.fleet.spec
    assert world.changes == []
    assert not world.fleet.desired.down


@pytest.mark.parametrize(("leads", "text"), [(True, "continues at the next start"), (False, "nothing was changed")])
def test_down_answers_pending_changes(world: World, leads: bool, text: str) -> None:
    world.leads = leads
    world.reconciler.scale(b"a", 5, None)
    for _ in range(3):
        world.reconciler.turn(time.monotonic_ns())
    assert (load_spec(world.fleet.spec.directory).settings.nodes == 5) is leads
    world.fleet.closing = True
    world.reconciler.turn(time.monotonic_ns())
    with pytest.raises(Conflict, match=f"the cluster is shutting down; scale to 5 .*{text}"):
        raise world.requests.answers[b"a"]


def test_scale_with_failing_node(world: World) -> None:
    spec = after(after(world.fleet.spec, Create("n4", 4)), Enter("n4", JOINING))
    world.fleet.spec = msgspec.structs.replace(spec, settings=make_settings(nodes=4, workers=0))
    world.fleet.add_node("n4")
    world.fleet.children["n4"].failure = "its disk is full"
    with pytest.raises(Degraded, match=r"n4 cannot start: its disk is full\. See: zcluster -c c status"):
        raise world.ask(world.reconciler.scale, 4, None)


def test_scale_waits_as_long_as_a_joining_node_fetches_stream_segments(world: World) -> None:
    spec = after(after(world.fleet.spec, Create("n4", 4)), Enter("n4", JOINING))
    world.fleet.spec = msgspec.structs.replace(spec, settings=make_settings(nodes=4, workers=0))
    world.fleet.add_node("n4")
    world.reconciler.scale(b"a", 4, None)
    began, limit_s = time.monotonic_ns(), int(CHANGE_S)
    for second in range(4 * limit_s):  # it makes progress for twice the time limit, and then none
        world.fetching_bytes = 5 * 10**9 + max(0, 2 * limit_s - second)
        world.reconciler.turn(began + second * SECOND)
        assert second >= 3 * limit_s or world.requests.answers == {}
    with pytest.raises(Timeout, match="n4 is fetching stream segments, 5,000 MB to go"):
        raise world.requests.answers[b"a"]


def test_scale_waits_for_a_checkpoint_but_not_for_its_failing_repeats(world: World) -> None:
    spec = after(after(world.fleet.spec, Create("n4", 4)), Enter("n4", JOINING))
    world.fleet.spec = msgspec.structs.replace(spec, settings=make_settings(nodes=4, workers=0))
    world.fleet.add_node("n4")
    world.reconciler.scale(b"a", 4, None)
    began, stage = time.monotonic_ns(), range(2 * int(CHANGE_S))
    working = [{"received_bytes": size} for size in stage] + [{"loading_checkpoint": True} for _ in stage]
    failing = [{"received_bytes": size, "loading_checkpoint": True, "receive_failure": "no room"} for size in stage]
    for second, transfer in enumerate(working + failing):
        world.transfer = transfer
        world.reconciler.turn(began + second * SECOND)
        assert second >= len(working) or world.requests.answers == {}
    assert isinstance(world.requests.answers[b"a"], Timeout)


def worker_numbers(world: World) -> dict[str, int]:
    spec = load_spec(world.fleet.spec.directory)
    return {worker.name: spec.worker_number(worker.name) for worker in world.fleet.workers()}


def test_workers_scale_without_a_leader_and_keep_their_numbers(world: World) -> None:
    world.leads = False
    assert world.ask(world.reconciler.scale, None, None, 1)["workers"] == 1
    assert worker_numbers(world) == {"n1.w1": 0, "n2.w1": 1, "n3.w1": 2}
    world.ask(world.reconciler.scale, 3, None, 2)
    assert worker_numbers(world) == {"n1.w1": 0, "n2.w1": 1, "n3.w1": 2, "n1.w2": 3, "n2.w2": 4, "n3.w2": 5}
    world.ask(world.reconciler.scale, None, None, 1)
    assert worker_numbers(world) == {"n1.w1": 0, "n2.w1": 1, "n3.w1": 2}


def test_nodes_and_workers_are_written_together(world: World) -> None:
    world.leads = False
    world.reconciler.scale(b"a", 4, None, 2)
    world.reconciler.turn(time.monotonic_ns())
    assert load_spec(world.fleet.spec.directory).settings.workers == 0
    with pytest.raises(Conflict, match="another change is running: scale to 4 nodes and 2 workers per node"):
        world.reconciler.scale(b"b", None, None, 1)
    world.leads = True
    world.run(lambda: "n4" in world.fleet.children)
    assert sorted(worker_numbers(world).values()) == list(range(8))


def replica_ids(world: World) -> dict[str, int]:
    return {node.name: node.replica_id for node in load_spec(world.fleet.spec.directory).nodes}


def test_two_requests_to_wipe_a_node_replace_it_once(world: World) -> None:
    for client in (b"a", b"b"):
        world.reconciler.wipe(client, "n2", 60)
    world.run(lambda: len(world.requests.answers) == 2)
    assert [answer["absent"] for answer in world.requests.answers.values()] == [["n2"], ["n2"]]
    assert world.changes == ["remove 2"]
    assert replica_ids(world) == {"n1": 1, "n2": 4, "n3": 3}


def test_a_wipe_that_is_repeated_after_the_erasure_waits_for_the_new_node(world: World) -> None:
    world.fleet.spec = after(world.fleet.spec, Drop("n2"))
    world.fleet.remove_node("n2")
    world.configuration = Configuration((1, 3), index=2)
    assert world.ask(world.reconciler.wipe, "n2", 60)["nodes"] == ["n1", "n2", "n3"]
    assert replica_ids(world) == {"n1": 1, "n2": 4, "n3": 3}


def test_the_only_node_cannot_be_wiped(describe) -> None:
    world = World(describe(nodes=1))
    with pytest.raises(NoQuorum, match="n1 is the only node, so wiping it would lose all data"):
        world.reconciler.wipe(b"a", "n1", 60)
    assert world.reconciler.describe() is None


@pytest.mark.parametrize(
    ("objection", "step"),
    [
        ((wire.BUSY, ["not yet"]), ChangeStep("reported", ("n3",), {"reason": "not yet"})),
        ((wire.BUSY, ["n2 catching up", "catching_up", ["n2"], {}]), ChangeStep("catching_up", ("n2",), {})),
        (
            (wire.FAILED, [0, "never"]),
            ChangeStep("refused", ("n3",), {"by": "n1", "action": "remove", "reason": "never"}),
        ),
    ],
    ids=["postponed without a code", "postponed", "refused"],
)
def test_an_objection_of_the_leader_is_reported_and_the_change_is_asked_for_again(
    world: World, objection: tuple[int, object], step: ChangeStep
) -> None:
    world.objection = objection
    world.reconciler.scale(b"a", 2, None)
    world.run(lambda: world.reconciler.steps == [step])
    assert (world.changes, world.requests.answers) == ([], {})
    world.objection = None
    world.reconciler.turn(time.monotonic_ns() + SECOND)
    world.run(lambda: world.changes)
    assert world.changes == ["remove 3"]


def test_a_step_that_cannot_be_saved_is_reported_and_tried_again(world: World) -> None:
    world.fleet.spec = world.fleet.spec.with_settings(make_settings(nodes=4, workers=0))
    obstacle = world.fleet.spec.path / "cluster.tmp"
    obstacle.mkdir()
    world.reconciler.wake_if_unsettled()
    world.run(lambda: world.reconciler.problem)
    assert "cannot write" in world.reconciler.describe()["problem"]
    assert "n4" not in world.fleet.children
    obstacle.rmdir()
    world.reconciler.turn(time.monotonic_ns() + SECOND)
    assert (world.reconciler.problem, replica_ids(world)["n4"]) == (None, 4)


def test_down_answers_a_change_that_was_requested_in_the_same_turn(world: World) -> None:
    world.reconciler.scale(b"a", 5, None)
    world.fleet.closing = True
    world.reconciler.turn(time.monotonic_ns())
    assert "had not started: nothing was changed" in str(world.requests.answers[b"a"])
    assert world.reconciler.describe() is None
