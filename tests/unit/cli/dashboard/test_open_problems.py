"""One list names every open problem for all views, and leaves the state and the field `problems` as they were."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.cli.conftest import a_status
from tests.unit.jobs.queue_info import queue
from zcluster.admin import operations
from zcluster.admin.report import NOT_READ, Stored
from zcluster.admin.status.archive import ArchiveStatus
from zcluster.admin.status.groups import read_groups
from zcluster.admin.status.judge import judge
from zcluster.admin.status.notebook import status_form
from zcluster.admin.status.records import ConsumerStatus, GroupStatus, Status, SupervisorStatus
from zcluster.admin.status.replies import NodeReply, RouterReply
from zcluster.admin.status.shared_data import SharedData
from zcluster.cli.dashboard.view import Language, describe
from zcluster.cli.observe.events import sentence
from zcluster.cli.observe.status import status_text
from zcluster.client.steps import Steps
from zcluster.errors import Compacted, Timeout
from zcluster.machines.streams.records import Page, Record, StreamInfo, time_of
from zcluster.streams.groups.layout import ROOT, Keys, Position, Replay, Settings, encode

QUEUE = replace(queue(), counts={"waiting": 0, "running": 0, "failed": 0})
FAILED = replace(QUEUE, counts=QUEUE.counts | {"failed": 2}, functions={"shop:bill": {"failed": 2}, "shop:ok": {}})
ARCHIVE = ArchiveStatus(target="/backup", state="running", lag_seconds=30)
POSTGRES = SharedData(kv="postgres://db", streams="postgres://db", durable=True)
CONSUMER = ConsumerStatus(
    name="orders/billing", stream="orders", group="billing", function="shop:bill", module="shop", state="running",
    members=1, members_expected=1, lag=5, errors=0, restarts=0,
)  # fmt: skip


def judged(**changes: Any) -> Status:
    status = a_status(supervisor=SupervisorStatus(1, "1"), router=RouterReply(), **changes)
    for node in status.nodes:
        node.reply = NodeReply(role=node.role, term=2, leader=3, commit_index=1, last_applied=1)
    judge(status, "zcluster")
    return status


def codes(**changes: Any) -> list[str]:
    return [problem.code for problem in judged(**changes).open_problem_details]


def group(**changes: Any) -> GroupStatus:
    return replace(GroupStatus(stream="orders", group="billing", members=1, lag=5), **changes)


KINDS: dict[str, dict[str, Any]] = {
    "jobs_failed": {"job_queues": [FAILED]},
    "job_undo_failing": {"job_queues": [replace(QUEUE, failing_undos={"j1": "OSError: no"})]},
    "consumer_behind": {"groups": [group(behind_seconds=61)]},
    "consumer_absent": {"groups": [group(behind_seconds=61, members=0)]},
    "consumer_lost_records": {"groups": [group(compacted=True, behind_seconds=61)]},
    "group_blocked": {"groups": [group(blocked="no", behind_seconds=61)]},
    "dead_letters": {"groups": [group(dead_letters={"dead": 2}), group(group="mail", dead_letters={"dead": 2})]},
    "consumer_warning": {"consumers": [replace(CONSUMER, warnings=["check offset 4"])]},
    "etcd_server_down": {"shared_data": SharedData(size_bytes=1, kv_down={"b:2379": "silent"})},
    "nats_server_down": {"shared_data": SharedData(size_bytes=1, streams_down={"b:4222": "silent"})},
    "postgresql_not_durable": {"shared_data": replace(POSTGRES, durable=False)},
    "data_went_back": {"shared_data": replace(POSTGRES, went_back_seconds=0)},
    "tasks_without_workers": {"workers": [], "workers_expected": 0},
    "unchecked": {"unchecked": ["jobs"]},
}


def test_lost_writes_are_reported_for_a_day() -> None:
    assert codes(shared_data=replace(POSTGRES, went_back_seconds=86_399)) == ["data_went_back"]
    assert codes(shared_data=replace(POSTGRES, went_back_seconds=86_400)) == []


def test_a_replay_is_advised_only_where_it_works() -> None:
    for shared, is_advised in ((POSTGRES, True), (SharedData(kv="etcd://one", size_bytes=1), False)):
        status = judged(shared_data=shared, **KINDS["dead_letters"])
        assert ("replay-dead" in status_text(status)) == is_advised


@pytest.mark.parametrize("code", KINDS)
def test_every_view_names_a_problem_that_leaves_the_released_fields_alone(code: str) -> None:
    status = judged(**KINDS[code])
    assert (status.state, status.problems, status.fix) == ("healthy", [], [])
    assert [problem.code for problem in status.open_problem_details] == [code]
    (told,) = status.open_problems
    assert not told.startswith(code.replace("_", " ") + ":"), "a fact is missing"
    lines = status_text(status).splitlines()
    assert lines[:2] == [status_text(judged()).splitlines()[0], "1 open problem:"]
    assert lines[2].endswith(told)
    assert [line.removeprefix("Fix: ") for line in lines if line.startswith("Fix: ")] == status.open_fix
    page = describe(status, Language("zcluster", sentence))
    assert (page["problems"], ["".join(fix["parts"]) for fix in page["fix"]]) == ([told], status.open_fix)
    assert told in status_form(status)


def test_normal_work_is_no_problem() -> None:
    status = judged(groups=[group(lag=10_000)], consumers=[CONSUMER], job_queues=[QUEUE], archive=ARCHIVE)
    assert (status.open_problems, status.open_fix) == ([], [])


@pytest.mark.parametrize("changes", [{"index": 7}, {"lag_seconds": 601}, {"error": "denied"}, {"state": "down"}])
def test_an_archive_is_excused_only_while_it_works_on_its_first_base(changes: dict[str, Any]) -> None:
    assert "archive_behind" in codes(archive=replace(ARCHIVE, **changes))


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ({"error": "denied", "lag_seconds": 9}, "healthy"),
        ({"error": "denied", "lag_seconds": 11}, "degraded"),
        ({"state": "paused", "lag_seconds": 0}, "healthy"),
        ({"state": "paused"}, "degraded"),
        ({"state": "down"}, "degraded"),
        ({"index": 7}, "healthy"),
        ({"index": 7, "lag_seconds": 601}, "degraded"),
    ],
    ids=str,
)
def test_a_write_that_waits_for_a_failing_archiver_degrades_the_cluster(changes: dict[str, Any], state: str) -> None:
    assert judged(archive=replace(ARCHIVE, **changes)).state == state


def test_a_blocked_consumer_is_named_once() -> None:
    blocked = replace(CONSUMER, state="blocked", problem="no")
    assert codes(consumers=[blocked], groups=[group(blocked="no", behind_seconds=61)]) == ["consumer_blocked"]


def test_a_stopped_cluster_shows_its_archive() -> None:
    status = a_status(state="stopped", archive=replace(ARCHIVE, state="stopped"))
    judge(status, "zcluster")
    assert status_text(status).splitlines()[1] == "1 open problem:"
    assert describe(status, Language("zcluster", sentence))["problems"] == status.open_problems[1:] != []


def test_names_stay_text_and_operands() -> None:
    status = judged(groups=[group(group="-\x1b[2J\n<b>", compacted=True)])
    assert status.open_fix_details[0].args[:2] == ("skip-lost", "--")
    page = describe(status, Language("zcluster", sentence))
    for shown in (status_text(status), status_form(status), page["problems"][0], page["fix"][0]["parts"][1]):
        assert "\x1b" not in shown and r"\x1b[2J\n" in shown


def test_the_status_looks_for_groups_where_they_are_stored() -> None:
    assert operations.GROUPS_PREFIX == ROOT


def test_only_a_part_that_was_asked_for_is_unchecked() -> None:
    assert NOT_READ.unchecked == []
    assert Stored([], None, was_asked=True).unchecked == ["services", "consumer groups"]


class Streams:
    """A client whose stream "orders" has records of these ages. Its group has two partitions, and the second idles."""

    def __init__(self, ages_s: list[int], committed: int) -> None:
        self.records = [Record(i, None, b"", time_of(int(time.time() - age) * 1000)) for i, age in enumerate(ages_s)]
        self.infos = [StreamInfo("orders", id=1, end=len(ages_s)), StreamInfo("dead", id=2, first=1, end=4)]
        self.keys = Keys("orders", "billing")
        self.values = {
            self.keys.settings: encode(Settings(1, 9, partitions=2, start=0, done=0)),
            self.keys.position(0): encode(Position(9, committed, done=committed)),
        }
        self.kv = SimpleNamespace(list=lambda prefix, timeout: self.values)
        self.stream_backend = self
        self.error: Exception | None = None

    def streams(self, timeout: float) -> list[StreamInfo]:
        return self.infos

    def fetch(self, name: str, start: int, *_: object) -> Steps[Page]:
        yield from ()
        if self.error:
            raise self.error
        return Page(1, start, self.records[start:], len(self.records))

    def read(self) -> GroupStatus:
        client: Any = self
        return read_groups(client, 600)[0]


def test_a_group_is_behind_only_while_an_old_record_waits() -> None:
    assert 3600 <= Streams([7200, 3600, 0], committed=1).read().behind_seconds < 7200
    assert Streams([7200, 3600, -600], committed=2).read().behind_seconds == 0
    assert Streams([7200, 3600], committed=2).read().behind_seconds == 0


def test_the_position_of_an_idle_partition_is_no_lag() -> None:
    client = Streams([7200, 3600, -600, -600], committed=3)
    client.values[client.keys.position(0)] = encode(Position(9, 4, done=3))  # the record at 2 is the other's
    assert (client.read().lag, client.read().behind_seconds) == (1, 0)


def test_replayed_letters_do_not_make_committed_records_count() -> None:
    client = Streams([7200, 3600], committed=2)
    client.values[client.keys.replay] = encode(Replay(2, is_pending=True))
    client.values[client.keys.replays.settings] = encode(Settings(3, 1, partitions=2, start=0, done=0))
    assert (client.read().lag, client.read().behind_seconds) == (2, 0)


def test_a_trimmed_record_is_no_error_but_a_timeout_is() -> None:
    client = Streams([7200], committed=0)
    client.error = Compacted(text="trimmed", first=1, end=1)
    assert client.read().behind_seconds == 0
    client.error = Timeout("no answer")
    with pytest.raises(Timeout):
        client.read()


def test_dead_letters_count_until_a_group_reads_their_stream() -> None:
    client = Streams([], committed=0)
    client.values |= {client.keys.letters("dead"): b"", client.keys.letters("deleted"): b""}
    assert client.read().dead_letters == {"dead": 3}
    client.values[Keys("dead", "triage").settings] = encode(Settings(2, 1, partitions=1, start=4, done=4))
    anonymous: Any = client
    assert [one.dead_letters for one in read_groups(anonymous, 600)] == [{}, {}]
