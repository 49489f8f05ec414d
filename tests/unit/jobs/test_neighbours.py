"""`concurrency` and pauses across queues, with schedulers whose watches and views of each other lag at random."""

from __future__ import annotations

import random

import pytest

from tests.depth import SEED, deep
from tests.unit.jobs.world import DAY, START, Transaction
from zcluster.jobs.model import records
from zcluster.jobs.model.definition import JobSpec
from zcluster.jobs.model.records import FORMAT, JobRecord, QueueKeys, RunnerRecord
from zcluster.jobs.model.transitions import Returned, add_write
from zcluster.jobs.runner.board import Board
from zcluster.jobs.runner.neighbours import Neighbours
from zcluster.jobs.runner.scheduler import Deployed, Scheduler

SPEC = JobSpec("f", "home", concurrency=2)
QUEUES = ("home", "urgent", "old")
PAUSED = QueueKeys("home").paused


class Queues:
    """Two job runners in three queues. Both serve "home", one serves "urgent", and they are adopters elsewhere."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.store: dict[str, bytes] = {}
        self.jobs: dict[str, JobRecord] = {}
        self.unseen: dict[Scheduler, list[tuple[str, bytes | None]]] = {}
        self.boards = {"a": Board(), "b": Board()}
        self.runs: list[tuple[Scheduler, str]] = []
        for started, (name, served) in enumerate({"a": QUEUES[:1], "b": QUEUES[:2]}.items()):
            for queue in QUEUES:
                self.join(name, started, queue, is_adopter=queue not in served)
            self.boards[name].all_have_joined()

    def join(self, name: str, started: int, queue: str, is_adopter: bool) -> None:
        functions, adopts = ({}, frozenset("f")) if is_adopter else ({"f": ("home", 0)}, frozenset())
        identity = RunnerRecord(FORMAT, started, 0, "", (), functions, present=False, adopts=adopts)
        deployed = {"f": Deployed.of(SPEC, queue)}
        self.unseen[Scheduler(queue, name, identity, deployed, workers=4, operations_max=20, attempts_max=3)] = []
        self.boards[name].join(queue, lambda: None)

    def change(self, key: str, value: bytes | None) -> None:
        self.store.pop(key, None)
        if value is not None:
            self.store[key] = value
        for scheduler, changes in self.unseen.items():
            if key.startswith(scheduler.keys.prefix):
                changes.append((key, value))
        if value is not None and "/job/" in key:
            record = self.jobs[key] = records.JOB.read(key, value)
            assert sum(bool(job.runner) for job in self.jobs.values()) <= SPEC.concurrency, "over the limit"
            assert not (record.runner and record.adoptable and PAUSED in self.store), "escaped the pause"

    def enqueue(self, queue: str, **fields: object) -> str:
        key = f"{QueueKeys(queue).jobs}{len(self.jobs)}"
        self.change(key, records.encode(JobRecord(FORMAT, "f", START, START + len(self.jobs), b"", DAY, **fields)))
        return key

    def turn(self, scheduler: Scheduler, changes_max: int | None = None) -> None:
        if scheduler.registration is None:
            self.change(scheduler.key, scheduler.register())
        for change in self.unseen[scheduler][:changes_max]:
            scheduler.change(*change)
        del self.unseen[scheduler][:changes_max]
        board = self.boards[scheduler.id]
        scheduler.set_neighbours(board.neighbours(scheduler.keys.queue))
        batch = scheduler.plan(START)
        if batch is not None:
            transaction = Transaction()
            for write in batch.all_writes():
                add_write(transaction, write)
            if all(self.store.get(key) == value for key, value in transaction.comparisons):
                for change in transaction.changes:
                    self.change(*change)
                scheduler.committed(batch)
            else:
                scheduler.rejected(batch)
        self.runs += [(scheduler, entry.id) for entry in scheduler.take_actions(START).start]
        if scheduler.in_sync:
            board.maybe_publish(scheduler.keys.queue, scheduler.view())

    def end_run(self) -> None:
        if self.runs:
            scheduler, job_id = self.runs.pop(0)
            scheduler.finished(job_id, Returned(b""))

    def settle(self) -> None:
        for scheduler in list(self.unseen) * 4:
            self.turn(scheduler)

    def storm(self) -> None:
        for _ in range(400):
            self.turn(self.random.choice(list(self.unseen)), self.random.choice((0, 1, None)))
            chance = self.random.random()
            if chance < 0.06:
                self.enqueue(self.random.choice(QUEUES), adoptable=self.random.random() < 0.6)
            elif chance < 0.1:
                self.change(PAUSED, self.random.choice((b"", None)))
            elif chance < 0.25:
                self.end_run()


@pytest.mark.medium
def test_limit_and_pause_hold_and_only_chosen_jobs_of_an_unserved_queue_stay() -> None:
    for seed in range(SEED, SEED + deep(8)):
        queues = Queues(seed)
        queues.storm()
        queues.change(PAUSED, None)
        queues.settle()
        while queues.runs:
            queues.end_run()
            queues.settle()
        for key, record in queues.jobs.items():
            assert record.state == ("waiting" if "/old/" in key and not record.adoptable else "done"), seed


@pytest.mark.medium
def test_the_storm_finds_claims_that_trust_an_outdated_view(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Neighbours, "conditions", lambda *_: [])
    with pytest.raises(AssertionError, match="over the limit"):
        for seed in range(50):
            Queues(seed).storm()


def test_a_busy_queue_leaves_a_place_to_a_more_urgent_job_in_another() -> None:
    queues = Queues(0)
    for _ in range(10):
        queues.enqueue("home")
    queues.settle()
    urgent = queues.enqueue("old", adoptable=True, priority=1)
    queues.settle()
    assert queues.jobs[urgent].state == "waiting"
    queues.end_run()
    queues.settle()
    assert queues.jobs[urgent].state == "running"
