"""A workload generates the requested keys, values and tasks. The client is a fake."""

from __future__ import annotations

import itertools
from collections import Counter
from types import SimpleNamespace

import msgspec
import pytest

from tests.unit.bench.clock import Clock
from tests.unit.bench.fakes import SHORT, FakeClient, as_processes
from zcluster.bench.function import FunctionWork, plain_rate
from zcluster.bench.loops import Load
from zcluster.bench.placement import placed_noop
from zcluster.bench.workload import KvWork, ReadsAndWrites, run_kv, run_tasks
from zcluster.config import Settings
from zcluster.errors import InvalidInput
from zcluster.tasks.shipping.setup.module_reach import Reached


def test_work_is_determined_by_seed() -> None:
    def asked(seed: int) -> list[tuple[str, bool]]:
        return list(itertools.islice(KvWork(seed=seed, read_ratio=0.3).plan(), 100))

    assert asked(7) == asked(7)
    assert asked(7) != asked(8)
    assert KvWork(seed=7).value() == KvWork(seed=7).value()


def test_read_ratio_and_consistency() -> None:
    client = FakeClient()
    run_kv(client, SHORT, KvWork(read_ratio=0.5, consistency="lease", key_space=10))
    kv = client.aio.kv
    share = len(kv.gets) / (len(kv.gets) + len(kv.puts))
    assert 0.3 < share < 0.7
    assert {consistency for _, consistency in kv.gets} == {"lease"}
    assert {key.rpartition("/")[2] for key, _ in kv.puts} <= {f"{i:08d}" for i in range(10)}
    assert {key for key, _ in kv.gets} <= {key for _, key, *_ in client.kv.calls}, "every key that is read was filled"
    assert client.kv.data == {}


def test_single_caller_submits_blocking() -> None:
    client = FakeClient()
    result = run_tasks(client, msgspec.structs.replace(SHORT, callers=1))
    assert client.submitted > result.operations > 0
    assert client.aio.submitted == 0
    assert result.kind == "tasks"


def test_many_callers_submit_async() -> None:
    client = FakeClient()
    result = run_tasks(client, SHORT)
    assert client.submitted == 1  # starts a runner before the warm-up
    assert client.aio.submitted > result.operations > 0


@pytest.mark.parametrize("work", [KvWork(read_ratio=1.1), KvWork(value_size=-1), KvWork(key_space=0)])
def test_impossible_work_is_refused(work: KvWork) -> None:
    with pytest.raises(InvalidInput):
        run_kv(FakeClient(), SHORT, work)


def test_too_large_values_are_refused() -> None:
    class Bounded(FakeClient):
        spec = SimpleNamespace(settings=Settings(value_bytes_max=1024))

    with pytest.raises(InvalidInput, match="value_bytes_max of this cluster is 1024"):
        run_kv(Bounded(), SHORT, KvWork(value_size=1025))


def test_noop_is_submitted_as_cheaply_as_an_empty_function() -> None:
    reached = Reached([placed_noop], lambda module: None, {})
    assert not reached.uses_libraries and not reached.uses_names


@pytest.mark.parametrize("keys", [1, 64, 10_000])
def test_writes_reach_every_key_before_one_repeats(keys: int) -> None:
    written = [int(key) for key, _ in itertools.islice(KvWork(key_space=keys).plan(""), keys)]
    assert sorted(written) == list(range(keys))


@pytest.mark.parametrize(("distribution", "weights"), [("uniform", [1] * 5), ("zipf", [60, 30, 20, 15, 12])])
def test_shares_of_the_keys(distribution: str, weights: list[int]) -> None:
    plan = KvWork(key_space=5, read_ratio=0.5, distribution=distribution).plan()
    counts = Counter(key for key, _ in itertools.islice(plan, 20_000))
    expected = [20_000 * weight / sum(weights) for weight in weights]
    assert sorted(counts.values(), reverse=True) == pytest.approx(expected, abs=250)  # 3.5 standard deviations


@pytest.mark.parametrize("options", [{"read_ratio": 1.0}, {"distribution": "zipf"}])
def test_all_keys_are_stored_first(options: dict[str, object]) -> None:
    client = FakeClient()
    run_kv(client, SHORT, KvWork(key_space=2000, **options))
    stored = {key for _, key, *_ in client.kv.calls}
    assert len(stored) == 2000
    assert {key for key, _ in client.aio.kv.gets + client.aio.kv.puts} <= stored


def test_processes_time_reads_and_writes_apart(clock: Clock) -> None:
    def write() -> int:
        clock.sleep(0.5)
        return 7

    found = as_processes(clock, Load(callers=2, duration_s=2), [write, lambda: clock.sleep(0.25)], ReadsAndWrites())
    assert {name: (part.count, part.p50) for name, part in found.parts.items()} == {
        "read": (8, 250_000),
        "write": (4, 500_000),
    }
    assert found.operations == 12, "the warm-up is not counted"


def test_reads_of_an_open_loop_count_from_their_due_time() -> None:
    found = run_kv(
        FakeClient(), Load(callers=1, rate=1000, duration_s=0.02, warmup_s=0), KvWork(read_ratio=0.999, key_space=1)
    )
    assert found.parts["read"].max == found.latency.max > found.service.max


def test_each_call_of_the_plain_loop_gets_fresh_arguments(clock: Clock) -> None:
    assert plain_rate(FunctionWork("work:pop", lambda waits: clock.sleep(waits.pop()), ([0.25],)), 1) == 4
