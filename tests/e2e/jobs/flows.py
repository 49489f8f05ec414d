"""Workflows with children and messages. The files `stored-*.json` hold jobs of these functions, so keep their names."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import zcluster
from zcluster.jobs import Abort


@zcluster.job
def part(tag: str, failures: int = 1, aborts: bool = False) -> str:
    """Count the runs with this tag, and fail in the first ones."""
    if zcluster.current_job().client.kv.increment(f"runs/{tag}") > failures:
        return tag
    if aborts:
        raise Abort("no such address")
    raise ConnectionError("the carrier is down")


def _gather(calls: list[list[Any]]) -> list[str]:
    run = zcluster.current_job()
    children = [run.enqueue(call[0], part, *call) for call in calls]
    return [child.result(timeout=3600) for child in children]


@zcluster.job
def chord(calls: list[list[Any]]) -> list[str]:
    return _gather(calls)


@zcluster.job(retries=1)
def stubborn(calls: list[list[Any]]) -> list[str]:
    try:
        return _gather(calls)
    except zcluster.JobFailed as error:
        raise RuntimeError("the order is incomplete") from error


@zcluster.job(retries=1)
def grandparent(calls: list[list[Any]]) -> list[str]:
    return zcluster.current_job().enqueue("chord", chord, calls).result()


@zcluster.job
def forgiving(tag: str) -> list[str]:
    """Do without an optional child, and need another."""
    run = zcluster.current_job()
    try:
        optional = run.enqueue("optional", part, f"{tag} optional").result()
    except zcluster.JobFailed:
        optional = "left out"
    return [optional, run.enqueue("needed", part, f"{tag} needed").result()]


@zcluster.job
def complaining(tag: str) -> str:
    try:
        return zcluster.current_job().enqueue("child", part, tag).result()
    except zcluster.JobFailed:
        pass
    raise RuntimeError("a child has failed")


@zcluster.job(queue="mail", priority=3)
def describe() -> list[Any]:
    run = zcluster.current_job()
    return [run.queue, run.metadata]


@zcluster.job
def gated() -> Any:
    return zcluster.current_job().receive("gate")


@zcluster.job
def with_options(function: str, options: dict[str, Any], timeout: float | None = None) -> list[Any]:
    child = zcluster.current_job().options(**options).enqueue("child", function)
    return [child.id, child.result(timeout)]


@zcluster.job
def transactional(key: str) -> Any:
    """Enqueue a child in a transaction that succeeds only if the key is absent."""
    run = zcluster.current_job()
    with run.transaction("take") as step:
        step.compare(key, None)
        step.put(key, b"")
        child = run.options(transaction=step).enqueue("child", part, key, 0)
    return child.result()


@zcluster.job
def collect(count: int, timeout: float | None = None) -> list[Any]:
    run = zcluster.current_job()
    values = [run.receive("item", timeout) for _ in range(count)]
    run.receive("end")
    return values


@zcluster.job
def receive_in_steps(pauses: bool) -> None:
    run = zcluster.current_job()
    run.step("first", run.receive, "item")
    if pauses:
        run.sleep("pause", 0.01)
    run.step("second", run.receive, "item")


@dataclass
class Upload:
    path: Path
    size: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        self.size = self.path.stat().st_size


@zcluster.job
def archive(path: Path) -> None:
    path.unlink()


@zcluster.job
def take_in(upload: Upload) -> list[int]:
    run = zcluster.current_job()
    copy = run.step("copy", Upload, upload.path)
    run.enqueue("archive", archive, upload.path).result()
    run.sleep("rest", 0.01)
    return [upload.size, copy.size]
