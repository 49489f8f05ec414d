"""Check the history of a simulated run for linearizability."""

from __future__ import annotations

import json
from typing import Any

from zcluster.checker.history import parse_history
from zcluster.checker.verdict import check_history


def complaint(records: list[dict[str, Any]]) -> str | None:
    verdict = check_history(parse_history(json.dumps(record) for record in records), timeout_s=600)
    return None if verdict.result == "linearizable" else f"{verdict.result}, {verdict.operations} operations"
