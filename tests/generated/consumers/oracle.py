"""The promises of consumer groups in docs/streams.md, checked against what a user could see."""

from __future__ import annotations

import random
from collections.abc import Iterator

from tests.generated.consumers.handlers import PER_RECORD, Fault, Shape, draw_faults, draw_shape
from tests.generated.consumers.running import History, run_handler


def check_seed(seed: int) -> list[str]:
    """Run the handler of a seed with each of its faults, and describe the broken promises."""
    rng = random.Random(seed)
    shape = draw_shape(rng)
    findings = []
    for fault in draw_faults(shape, rng):
        history = run_handler(shape, fault)
        for finding in (
            *check_records(fault, history),
            *check_stops(shape, fault, history),
            *check_group(shape, fault, history),
        ):
            findings.append(f"seed {seed}: {finding} ({shape}; {fault})")
    return findings


def check_records(fault: Fault, history: History) -> Iterator[str]:
    for offset, billed in enumerate(history.billed):
        if offset in history.dead_letters:
            if (fault.kind, fault.offset) != ("bad record", offset):
                yield f"the good record {offset} is a dead letter"
        elif not billed and not any(offset in call.mailed for call in history.calls):
            yield f"record {offset} was skipped"
        if billed > 1:
            yield f"record {offset} was billed {billed} times"


def check_stops(shape: Shape, fault: Fault, history: History) -> Iterator[str]:
    may_stop = shape.style in (*PER_RECORD, "prepared transaction") and fault.kind != "none"
    for stop in history.stops:
        if not may_stop:
            yield "a partition has stopped without a reason"
        if stop.lag < len(stop.named + stop.later):
            yield f"the lag of {stop.lag} leaves out records of a stopped partition"
        if any(stop.billed[offset] for offset in stop.later):
            yield "a stopped partition has gone on"
        if max(stop.billed) > 1:
            yield "a record was billed twice before the stop"


def check_group(shape: Shape, fault: Fault, history: History) -> Iterator[str]:
    if history.lag:
        yield f"the lag stays at {history.lag}"
    says_single = "one record at a time" in history.warnings
    if says_single and shape.style not in PER_RECORD:
        yield "the group gets single records without a reason"
    if shape.style not in PER_RECORD or (fault.kind != "none" and "catching" in shape.form):
        return  # a transaction that follows a failed one may be its repeat
    for number, call in enumerate(history.calls):
        if call.transactions > 2 or (call.transactions == 2 and fault.kind == "none"):
            if any(len(later.offsets) > 1 for later in history.calls[number + 1 :]):
                yield "a whole batch came after a second transaction"
            if not says_single:
                yield "the status does not explain the single records"
