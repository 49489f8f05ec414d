"""Cut a temporary cluster's power under load, and count the acknowledged writes that it has lost.

    checkpoint | warm-up, load ......... cut | up | read back
                 each acknowledgement is noted

A put returns its revision, and revisions only grow. So a write is lost exactly if its key comes back with a lower
revision, however often the key was overwritten. A write without an answer does not count, whether it survives or not.

The measured load notes nothing, so the cut gets a load of its own. The checkpoint makes all earlier writes durable.
"""

import asyncio
import random
import time
from array import array
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.base.text.formatting import plural
from zcluster.bench.loops import ANSWER_S, Load, OnProgress, Progress, drive
from zcluster.bench.report import ms_text
from zcluster.bench.scratch import PRIVATE_PREFIX
from zcluster.bench.workload import FILL_BYTES, FILL_OVERHEAD_BYTES, KvWork, kv_operation
from zcluster.errors import Error

LOAD_S_MAX: Final = 30.0
"""The cut comes at most this long after the warm-up, because each write takes memory."""


class Loss(NamedTuple):
    """Of the `acknowledged` writes before a cut, `lost` are gone. Their acknowledgements lie within `span_ms`."""

    acknowledged: int
    lost: int
    span_ms: float


class Ledger:
    """Stands for `client.aio.kv`, and notes the key, revision and time of each acknowledged put."""

    def __init__(self, kv: Any) -> None:
        self._put = kv.put
        self.get = kv.get
        self.keys: list[str] = []
        self._revisions = array("q")
        self._times_ns = array("q")

    async def put(self, key: str, value: bytes, /) -> None:
        self._revisions.append(await self._put(key, value))
        self._times_ns.append(time.perf_counter_ns())
        self.keys.append(key)

    def loss(self, surviving: dict[str, int]) -> Loss:
        """Judge the writes by the `surviving` revision of each key."""
        writes = zip(self.keys, self._revisions, self._times_ns, strict=True)
        lost_ns = [time_ns for key, revision, time_ns in writes if surviving[key] < revision]
        span_ns = max(lost_ns, default=0) - min(lost_ns, default=0)
        return Loss(len(self.keys), len(lost_ns), round(span_ns / 1e6, 3))


def cut_under_load(cluster: Any, load: Load, work: KvWork, seconds: float, on_progress: OnProgress) -> Loss:
    """Repeat the load, and cut the power at a random moment of the `seconds` after its warm-up. Then start again."""
    before_s = load.warmup_s + random.SystemRandom().uniform(0, min(seconds, LOAD_S_MAX))
    load = msgspec.structs.replace(load, warmup_s=0, duration_s=min(86_400, before_s + ANSWER_S), requests=None)

    async def load_and_cut() -> None:
        running = asyncio.create_task(drive("kv", load, kv_operation(ledger, work, PRIVATE_PREFIX), {}, on_progress))
        await asyncio.wait([running], timeout=before_s)
        if running.done():
            running.result()
        await asyncio.to_thread(cluster.power_cut)

    on_progress(Progress(preparing="loading until the power cut …"))
    # This client must be closed before `up`. A write that it sent again would get a lost revision, and hide that loss.
    with cluster.connect() as client:
        durable_revision = client.kv.revision()
        cluster.checkpoint()
        ledger = Ledger(client.aio.kv)
        asyncio.run(load_and_cut())
    on_progress(Progress(preparing="starting after the power cut …"))
    cluster.up()
    with cluster.connect() as client:
        if client.kv.revision() < durable_revision:
            raise Error("the power cut lost writes from before a checkpoint, which cannot be counted; measure again")
        return ledger.loss(_read_back(client.kv, list(dict.fromkeys(ledger.keys)), work.value(), on_progress))


def _read_back(kv: Any, keys: list[str], value: bytes, on_progress: OnProgress) -> dict[str, int]:
    """Return the revision of each key, or 0 if it lacks the value."""
    surviving = dict.fromkeys(keys, 0)
    batch = max(1, FILL_BYTES // (len(value) + FILL_OVERHEAD_BYTES))
    for start in range(0, len(keys), batch):
        on_progress(Progress(preparing=f"read back {start:,} of {len(keys):,} keys"))
        with kv.pipeline() as pipeline:
            answers = {key: pipeline.get(key, meta=True) for key in keys[start : start + batch]}
        for key, answer in answers.items():
            found, revision = answer.result()
            if found == value:
                surviving[key] = revision
    return surviving


def total_of(losses: Sequence[Loss]) -> dict[str, Any]:
    """Return the JSON of several cuts: the sums of their writes, and the longest span."""
    return {
        "cuts": len(losses),
        "cuts_with_loss": sum(loss.lost > 0 for loss in losses),
        "acknowledged": sum(loss.acknowledged for loss in losses),
        "lost": sum(loss.lost for loss in losses),
        "span_ms": max((loss.span_ms for loss in losses), default=0),
        "each": [loss._asdict() for loss in losses],
    }


def loss_text(total: Mapping[str, Any]) -> str:
    """Describe the cuts that `total_of` has summed up."""
    cuts = f"{total['cuts_with_loss']} of {plural(total['cuts'], 'power cut')}"
    text = f"lost {total['lost']:,} of {total['acknowledged']:,} acknowledged writes, in {cuts}"
    return f"{text} · max span {ms_text(total['span_ms'] * 1000)} ms" if total["lost"] else text
