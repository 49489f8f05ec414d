"""The promises of consumer groups in docs/streams.md, checked against what a user could see."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator

from tests.generated.consumers.handlers import TRANSACTIONAL, Call, Fault, Shape, draw_faults, draw_shape
from tests.generated.consumers.running import History, run_handler


def check_seed(seed: int) -> list[str]:
    """Run the handler of a seed with each of its faults, and describe the broken promises."""
    rng = random.Random(seed)
    shape = draw_shape(rng)
    findings = []
    for fault in draw_faults(shape, rng):
        history = run_handler(shape, fault)
        for finding in (*check_records(shape, fault, history), *check_group(shape, fault, history)):
            findings.append(f"seed {seed}: {finding} ({shape}; {fault})")
    return findings


def named_offsets(text: str) -> set[int]:
    offsets = set()
    for first, last in re.findall(r"committed offsets (\d+) to (\d+)", text):
        offsets.update(range(int(first), int(last) + 1))
    return offsets


def is_report_enough(shape: Shape, fault: Fault, call: Call) -> bool:
    """Whether the manual lets the group name this call's offsets instead of repeating them."""
    has_caught_error = "catching" in shape.form and call.has_returned
    may_be_repeat = fault.kind == "lost answer" and call.transactions == 2
    return call.transactions == 1 or has_caught_error or may_be_repeat


def check_records(shape: Shape, fault: Fault, history: History) -> Iterator[str]:
    reported = named_offsets(history.log) & named_offsets(history.warnings)
    for offset, billed in enumerate(history.billed):
        calls = [call for call in history.calls if offset in call.offsets]
        if offset in history.dead_letters:
            if (fault.kind, fault.offset) != ("bad record", offset):
                yield f"the good record {offset} is a dead letter"
        elif not billed and not any(offset in call.mailed for call in calls):
            if offset not in reported:
                yield f"record {offset} was skipped in silence"
            elif not is_report_enough(shape, fault, calls[-1]):
                yield f"record {offset} was skipped after {calls[-1].transactions} transactions"
        may_repeat = fault.kind != "none" and shape.style != "one transaction" and len(calls[0].offsets) > 1
        if billed > 1 + may_repeat:
            yield f"record {offset} was billed {billed} times"


def check_group(shape: Shape, fault: Fault, history: History) -> Iterator[str]:
    if history.lag:
        yield f"the lag stays at {history.lag}"
    if named_offsets(history.log) and (fault.kind == "none" or shape.style not in TRANSACTIONAL):
        yield "a false alarm names committed offsets"
    says_single = "one record at a time" in history.warnings
    if says_single and "transaction each" not in shape.style:
        yield "the group gets single records without a reason"
    if fault.kind != "none" and "catching" in shape.form:
        return  # a transaction that follows a failed one may be its repeat
    for number, call in enumerate(history.calls):
        if call.transactions > 2 or (call.transactions == 2 and fault.kind == "none"):
            if any(len(later.offsets) > 1 for later in history.calls[number + 1 :]):
                yield "a whole batch came after a second transaction"
            if not says_single:
                yield "the status does not explain the single records"
