"""Simulated backups, restores and forced recoveries keep their guarantees, and planted bugs are found."""

from __future__ import annotations

import contextlib
from random import Random

import pytest

from tests.depth import deep
from tests.sim.linearizability import complaint
from zcluster.base import wire
from zcluster.base.types import MS
from zcluster.config import ENGINES
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.raft import Raft
from zcluster.node.backup import BARRIER, manifest_of, open_covering
from zcluster.sim.checkers.applied import KeyValueModel
from zcluster.sim.prove import run_many, seeds_from
from zcluster.sim.run import Case, Outcome, Run
from zcluster.sim.world import START, Violation
from zcluster.sim.world.disk import Crashed, SimulatedDisk
from zcluster.sim.world.faults import BACKUP, CRASH, DISK, MEMBERSHIP, NETWORK, PAUSE, RECOVER, RESTORE, Fault
from zcluster.sim.world.restores import SHELF, Attempt, check_contents
from zcluster.storage.backup_file import open_backup, write_backup

CORES = [pytest.param(Raft, id="raft"), pytest.param(Paxos, id="paxos")]
MIX = (NETWORK, CRASH, PAUSE, MEMBERSHIP, RESTORE)


Engine = type[Raft] | type[Paxos]


def calm(seed: int, engine: Engine, *faults: tuple[int, str], dice: int | None = None) -> Run:
    """Three nodes, and nothing but these faults, each at so many milliseconds. `dice` decides their details."""
    case = Case(
        seed=seed, nodes=3, groups=(), span=4_000 * MS, core_class=engine, check_history=complaint, streams=False
    )
    run = Run(case)
    for at_ms, kind in faults:
        fault = Fault(at_ms * MS, kind, 0, seed if dice is None else dice)
        run.world.at(START + fault.at, run._do, fault)
    return run


def holds(run: Run) -> Outcome:
    outcome = run.run()
    assert (outcome.property, outcome.detail) == ("", "")
    return outcome


# -- whole runs -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("engine", CORES)
@pytest.mark.parametrize("first", (1, 40))
@pytest.mark.deep(keep=["1-raft", "40-paxos"])
def test_clusters_are_restored_under_faults(engine: Engine, first: int) -> None:
    restores = 0
    for seed in range(first, first + 5):
        case = Case(seed=seed, groups=MIX, span=3_000 * MS, core_class=engine, check_history=complaint)
        restores += holds(Run(case)).restores
    assert restores >= 5


@pytest.mark.parametrize("engine", CORES)
@pytest.mark.parametrize("first", range(5000, 5000 + deep(20), 10))
@pytest.mark.deep
def test_many_restores_break_no_promise(engine: Engine, first: int) -> None:
    groups = (*MIX, DISK) if first % 20 else MIX
    seeds = 10 if DISK in groups else 4  # a world without failing disks takes far longer
    report = run_many(seeds_from(Case(seed=first, groups=groups, core_class=engine), seeds))
    assert not report.violations, report.violations
    assert report.restores > (0 if DISK in groups else 3), "where disks fail, a quarter of the worlds is restored"


@pytest.mark.parametrize("engine", CORES)
def test_restore_keeps_exactly_the_backup(
    engine: Engine,
) -> None:
    run = calm(7, engine, (1_000, BACKUP), (2_500, RESTORE))
    seen: list[int] = []
    run.world.at(START + 2_500 * MS - 1, lambda: seen.append(run.checkers.applied_log.highest))
    assert holds(run).restores == 1
    assert run.archive is not None
    (kept,) = run.archive.taken
    before, now = run.former[0], run.generation
    begin = now.checkers.applied_log.begin
    assert 0 < begin < seen[0], "writes went on behind the backup"
    assert kept.generation is before and before.spec.cluster_id != now.spec.cluster_id
    assert kept.model.values == before.checkers.applied_log.model_at(begin).values  # type: ignore[attr-defined]
    written = run.promises.model.executed
    gone = [token for token in run.promises.lives[0].model.executed if token not in written]
    assert gone and run.generation.checkers.applied_log.highest > begin


@pytest.mark.parametrize("engine", CORES)
def test_recovery_from_one_node(engine: Engine) -> None:
    run = calm(4, engine, (2_500, RECOVER), dice=9)
    assert holds(run).restores == 1
    assert len(run.generation.cluster.nodes) == 1
    before = run.former[0].checkers.applied_log
    assert run.checkers.applied_log.begin >= before.highest - 5, "in a calm world a follower is not far behind"


def test_restore_with_other_engine_and_size() -> None:
    seen: set[tuple[str, int]] = set()
    for dice in (1, 2, 3):
        run = calm(1, Raft, (1_000, BACKUP), (2_000, RESTORE), dice=dice)
        holds(run)
        seen.add((run.generation.spec.settings.engine, len(run.generation.spec.nodes)))
    assert {engine for engine, _ in seen} == set(ENGINES)
    assert len({nodes for _, nodes in seen}) > 2


def test_restoring_twice_starts_equal() -> None:
    run = calm(4, Raft, (1_000, BACKUP), (2_000, RESTORE), (3_000, RESTORE))
    assert holds(run).restores == 2
    first, second = run.former[1], run.generation
    assert first.checkers.applied_log.begin == second.checkers.applied_log.begin
    assert len({generation.spec.cluster_id for generation in (*run.former, second)}) == 3


def test_restore_without_backup_is_a_no_op() -> None:
    run = calm(1, Raft, (1_000, RESTORE), (3_990, BACKUP))
    assert holds(run).restores == 0


# -- what is found ----------------------------------------------------------------------------------------------------


def frame(session: int, number: int, *ops: tuple[object, ...]) -> bytes:
    return wire.encode((session, number, 0, ops))


def test_a_frame_of_another_life_that_is_served() -> None:
    model = KeyValueModel()
    model.apply(1, [frame(77, 0, (wire.OP_REGISTER,))], [wire.encode([9])])
    other = model.copy()
    other.begin_anew(model.sessions)
    late = frame(9, 1, (wire.OP_PUT, "k", b"v"))
    other.apply(2, [late], [wire.encode({"code": wire.E_UNKNOWN_SESSION, "text": ""})])
    assert other.values == {}
    with pytest.raises(Violation, match="another life"):
        other.apply(3, [late], [wire.encode([1])])
    with pytest.raises(Violation, match="another life"):
        other.apply(3, [frame(77, 0, (wire.OP_REGISTER,))], [wire.encode([9])])
    model.apply(2, [late], [wire.encode([1])])
    assert (model.values, other.values) == ({"k": b"v"}, {}), "a copy goes on by itself"


def test_write_of_former_life_is_found() -> None:
    model = KeyValueModel()
    model.elsewhere = {b"v"}
    with pytest.raises(Violation, match="another life"):
        model.apply(1, [frame(9, 1, (wire.OP_PUT, "k", b"v"))], [wire.encode([1])])


def test_contents_that_differ() -> None:
    run = calm(1, Raft, (1_000, BACKUP))
    holds(run)
    assert run.archive is not None
    (kept,) = run.archive.taken
    machine = run.archive.open(kept.path, kept.generation).machine
    check_contents("backup", machine, kept.model)
    machine.kv.apply([[wire.OP_QUOTA, 0], [wire.OP_PUT, "stray", b"x"]])
    with pytest.raises(Violation, match="stray"):
        check_contents("backup", machine, kept.model)


def test_damaged_or_stale_backup_is_found() -> None:
    run = calm(1, Raft, (1_000, BACKUP))
    holds(run)
    archive = run.archive
    assert archive is not None
    (kept,) = archive.taken
    attempt = Attempt(kept.generation, floor=1 << 30, era=0, draw=Random(1))
    with pytest.raises(Violation, match="acknowledged"):
        archive._keep(kept.path, attempt)
    archive.disk.flip(str(kept.path), 300, 3)
    with pytest.raises(Violation, match="cannot be read"):
        archive.open(kept.path, kept.generation)


def test_a_backup_is_not_begun_twice_at_a_time() -> None:
    run = calm(1, Raft)
    assert run.archive is not None
    run.archive.begin(run.generation, Random(1))
    attempt = run.archive._attempt
    run.archive.begin(run.generation, Random(2))
    assert run.archive._attempt is attempt
    run.archive.drop()
    assert run.archive._attempt is None


@pytest.mark.parametrize("keep", ["nothing", "random", "all"])
def test_power_cut_leaves_whole_backup_or_none(keep: str) -> None:
    run = calm(1, Raft, (1_000, BACKUP))
    holds(run)
    spec, node = run.generation.spec, run.cluster.nodes[1]
    target, there = SHELF / "copy.zb", []
    for calls in range(1, 14):
        disk = SimulatedDisk(Random(calls))
        disk.make_directory(SHELF)
        disk.crash_after = calls
        with open_covering(node.disk, spec.data_directory("n1") / "checkpoints", "n1", 1) as checkpoint:
            manifest = manifest_of(spec, "n1", checkpoint, zcluster="0", created_ms=1)
            with contextlib.suppress(Crashed):
                write_backup(disk, target, manifest, checkpoint, force=False)
        disk.lose_cache(keep)
        there.append(disk.exists(target))
        if there[-1]:
            with open_backup(disk, target) as backup:
                assert backup.manifest.index == checkpoint.meta.index
    assert not there[0] and there[-1]


@pytest.mark.parametrize("engine", CORES)
def test_deposed_leader_answers_no_barrier(engine: Engine) -> None:
    """It is cut off, its timers are late, so it believes that it leads; meanwhile others write."""
    run = calm(1, engine)
    answers: list[int] = []

    def cut_off() -> None:
        deposed = run.cluster.leader()
        others = [*(node for node in run.cluster.nodes if node != deposed), *(c.endpoint for c in run.clients)]
        run.cluster.nodes[deposed].late = 100_000 * MS
        run.generation.network.cut(99, [pair for other in others for pair in ((deposed, other), (other, deposed))])
        run.world.after(2_000 * MS, ask, deposed)

    def ask(deposed: int) -> None:
        life = run.cluster.nodes[deposed].life
        assert life is not None and life.replica.core.is_leader and run.cluster.leader() != deposed
        assert run.checkers.highest > life.replica.applied.index
        run.cluster.ask(b"me", deposed, wire.READ, BARRIER, 7)

    reply = run._reply

    def replied(to: bytes, replica: int, head: bytes, body: bytes) -> None:
        if to == b"me":
            answers.append(wire.HEAD.unpack(head)[0])
        reply(to, replica, head, body)

    run.cluster.loop.on_reply = replied
    run.world.at(START + 1_000 * MS, cut_off)
    holds(run)
    assert wire.RESULT not in answers
