"""Jobs, streams and actors as plain data, for the status, the command line, the dashboard and the metrics.

Every result can be written as JSON. Nothing here imports a user's code, joins a group or changes the store.
"""

from __future__ import annotations

import base64
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from datetime import UTC, date, datetime, time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster.text.formatting import duration_text, size_text

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.jobs.info import JobInfo, StoredScheduleInfo
    from zcluster.jobs.records import State
    from zcluster.streams.groups.info import GroupInfo

Map = dict[str, Any]

JOB_STATES: Final[tuple[State, ...]] = ("waiting", "running", "done", "failed", "cancelled")


def plain(value: object) -> Any:
    """Convert a record, or a job's argument or result, to values that JSON has.

    >>> plain({1: (b"hi", float("nan")), "day": date(2030, 1, 2)})
    {'1': ['aGk=', 'nan'], 'day': '2030-01-02'}
    """
    if isinstance(value, msgspec.Struct):
        return plain(msgspec.structs.asdict(value))
    if isinstance(value, Mapping):
        return {str(plain(key)): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value if isinstance(value, str | int | float | None) else str(value)


def queues(client: Client, timeout: float) -> list[Map]:
    """Describe each queue of jobs; see `jobs.info.QueueInfo`."""
    return [plain(queue) for queue in client.jobs.queues(timeout=timeout)]


def job_functions(queues: Iterable[Mapping[str, Any]]) -> list[Map]:
    """Describe each job function that has had jobs, over all of the `queues`, in the order of the names."""
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    figures: defaultdict[str, list[Map]] = defaultdict(list)
    for queue in queues:
        for function, states in queue["functions"].items():
            counts[function].update(states)
        for function, of_queue in queue.get("figures", {}).items():
            figures[function].append(of_queue)
    return [
        {
            "function": name,
            "counts": {state: counts[name][state] for state in JOB_STATES},
            "mean_run_seconds": _mean(figures[name], "run"),
            "mean_wait_seconds": _mean(figures[name], "wait"),
            "oldest_due_at": min(filter(None, (one["oldest_due_at"] for one in figures[name])), default=None),
        }
        for name in sorted({*counts, *(name for name in figures if _mean(figures[name], "run") is not None)})
    ]


def _mean(figures: list[Map], kind: str) -> float | None:
    count = sum(sum(one[f"{kind}_counts"]) for one in figures)
    return round(sum(one[f"{kind}_seconds"] for one in figures) / count, 6) if count else None


def arguments_text(info: JobInfo | StoredScheduleInfo) -> str:
    text = ", ".join([*map(repr, info.args), *(f"{name}={value!r}" for name, value in info.kwargs.items())])
    return text or ("(hidden)" if info.arguments_hidden else "")


def job_values(info: JobInfo) -> dict[str, str]:
    """Return the options and data of a job as Python literals, by label. Those that it lacks are left out."""
    values = {
        "arguments": arguments_text(info),
        "attempt": str(info.attempt or ""),
        "priority": str(info.priority or ""),
        "key": info.key,
        "unique": info.unique,
        "parent": info.parent,
        "steps": ", ".join(info.steps),
        "progress": "" if info.progress is None else repr(info.progress),
        "result": repr(info.result) if info.state == "done" else "",
    }
    return {label: value for label, value in values.items() if value}


def retention_text(stream: Mapping[str, Any]) -> str:
    """Describe what a stream keeps.

    >>> retention_text({"max_age": 86_400, "max_bytes": 1 << 30, "until_consumed": False})
    '1d, 1.0G'
    """
    limits = [
        stream["max_age"] and duration_text(stream["max_age"]),
        stream["max_bytes"] and size_text(stream["max_bytes"]),
        stream["until_consumed"] and "until consumed",
    ]
    return ", ".join(filter(None, limits)) or "everything"


def streams(client: Client, timeout: float) -> list[Map]:
    """Describe each stream with its consumer groups; see `StreamInfo` and `GroupInfo` in `zcluster.streams`."""
    from zcluster.coordination.steps import run
    from zcluster.streams.groups.admin import all_groups

    infos = client.streams(timeout=timeout)
    groups = run(client.kv, all_groups(infos)) if infos else {}
    return [
        info._asdict() | {"records": info.end - info.first, "groups": [_group(g) for g in groups.get(info.name, ())]}
        for info in infos
    ]


def actors(directory: Path, *, ended: bool = False) -> list[Map]:
    """Describe the actors of the cluster in `directory`, the oldest first. `ended`: also those that died recently."""
    from zcluster.system.guests import is_unseen_by
    from zcluster.system.process import read_usage
    from zcluster.tasks.actor_files import ActorFiles
    from zcluster.tasks.actor_records import DEAD

    now = datetime.now(UTC).timestamp()
    described, visible = [], not is_unseen_by(directory, "supervisor")
    for record in ActorFiles(directory).read_all():
        pid, worker = (0, "") if record.state == DEAD else (record.pid, record.worker)
        if ended or record.state != DEAD:
            described.append(
                {
                    "id": record.id,
                    "name": record.name or None,
                    "class": record.class_name,
                    "state": record.state,
                    "node": worker.partition(".")[0] or None,
                    "worker": worker or None,
                    "pid": pid or None,
                    "creator_pid": record.creator.pid,
                    "restarts": record.deaths,
                    "restarts_max": record.restarts,
                    "age_seconds": round(max(0.0, now - record.created_at), 1),
                    "rss_bytes": (read_usage(pid)[1] or None) if pid and visible else None,
                    "cause": record.cause or None,
                }
            )
    return described


def _group(group: GroupInfo) -> Map:
    return group._asdict() | {
        "partitions": [partition._asdict() for partition in group.partitions],
        "blocked": [record._asdict() for record in group.blocked],
    }
