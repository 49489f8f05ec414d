"""Finding futures in arguments, and joining the arguments with encoded results."""

from __future__ import annotations

import pickle
from collections import OrderedDict, namedtuple
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

import pytest

from zcluster.errors import Unpicklable, WorkerDied
from zcluster.tasks import shared_files
from zcluster.tasks.shared_files import ClientFiles, RunnerFiles
from zcluster.tasks.shipping import calls, payload
from zcluster.tasks.shipping.pickling import classes
from zcluster.tasks.shipping.pickling.futures import Futures
from zcluster.tasks.shipping.program import Program


class Span(namedtuple("Span", "ends")):
    """A named tuple whose constructor does not take its fields."""

    def __new__(cls, first: Any, last: Any) -> Self:
        return super().__new__(cls, (first, last))

    def __getnewargs__(self) -> Any:
        return self.ends


def arrives_as(argument: Any, results: dict[Future[Any], Any]) -> Any:
    program = Program()
    futures: Futures = {}
    _, data, buffers = program.add_arguments(program.prepare(abs), (argument,), {}, None, futures)
    joined = program.join_results(data, buffers, [program.dump_result(results[future]) for future in futures])
    return payload.load(*joined)[0]


@pytest.mark.medium
def test_containers_keep_their_types_and_their_cycles() -> None:
    one, two = Future[int](), Future[bytes]()
    results: dict[Future[Any], Any] = {one: 1, two: bytes(100_000)}
    assert repr(arrives_as(OrderedDict(b=one, a=0), results)) == repr(OrderedDict(b=1, a=0))
    assert arrives_as(Span(two, one), results) == Span(bytes(100_000), 1)
    ring = SimpleNamespace(value=one)
    ring.next = ring
    arrived = arrives_as(ring, results)
    assert (arrived.value, arrived.next is arrived) == (1, True)


@pytest.mark.medium
def test_a_caller_that_takes_no_futures_gets_an_error_with_a_remedy() -> None:
    with pytest.raises(Unpicklable, match=r"argument 1 \(list\) of abs\(\) .* use future\.result\(\)"):
        Program().prepare_call(abs, ([Future()],), {})


def test_the_listing_of_classes_is_invisible_to_unpicklers() -> None:
    data = classes.listing([Span], []) + pickle.dumps([1], 5)
    listed = classes.listed_in(data)
    assert listed is not None
    assert (len(listed.referred), listed.carried, pickle.loads(data)) == (1, [], [1])
    assert classes.listed_in(pickle.dumps(b"\xff" * 100_000, 5)) is None


@pytest.mark.medium
def test_a_call_that_is_sent_again_restores_its_inputs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As when a cluster is stopped, which removes all files, and started again."""
    tmp_path.chmod(0o700)
    monkeypatch.setattr(shared_files, "_shared_directories", lambda cluster, sockets: (str(tmp_path), "/nowhere"))
    program, files, runner = Program(), ClientFiles(1), RunnerFiles("", "").of(1, 1)
    files.open("", "")
    result = files.take(calls.run_call(bytes, *payload.dump((100_000,)), 0, files=runner).data)
    _, data, buffers = program.add_arguments(program.prepare(len), (Future(),), {}, files, {})
    data, buffers = program.join_results(data, buffers, [(b"", result)], files)

    def run() -> tuple[Any, BaseException | None]:
        return payload.outcome(*calls.run_call(len, data, None, 0, files=runner))

    next(tmp_path.glob("*/r*")).unlink()
    assert isinstance(run()[1], WorkerDied)
    next(tmp_path.glob("*/a*")).unlink()
    data, buffers = files.renew(data, buffers)
    assert run() == (100_000, None)
