"""A workload generates the requested keys, values and tasks. A fake client answers immediately."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import msgspec
import pytest

from tests.unit.bench.fakes import SHORT, FakeClient
from zcluster.bench.placement import placed_noop
from zcluster.bench.workload import KvWork, run_kv, run_tasks
from zcluster.config import Settings
from zcluster.errors import InvalidInput
from zcluster.shipping.setup.module_reach import Reached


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


def test_workers_of_an_earlier_release_are_measured_without_shares() -> None:
    class Earlier(FakeClient):
        def submit(self, function):
            if function.__module__ == "zcluster.bench.placement":
                raise ModuleNotFoundError(function.__module__)
            return super().submit(function)

    result = run_tasks(Earlier(), msgspec.structs.replace(SHORT, callers=1))
    assert result.operations > 0
    assert (result.errors, result.direct_tasks, result.tasks_by_worker) == (0, None, {})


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
    reached = Reached([placed_noop], lambda module: None)
    assert not reached.uses_libraries and not reached.uses_names
