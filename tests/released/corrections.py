"""The list of corrected wrong results, and the rule: exactly the listed programs may differ."""

from __future__ import annotations

import json
import sys
import tomllib
from pathlib import Path

from tests.released.parts import Outcome

FILE = "tests/released/corrected.toml"


def read(code: Path, release: str) -> set[str]:
    """Return the programs of a release whose results this code has corrected."""
    if not (code / FILE).exists():
        return set()
    programs = set()
    for entry in tomllib.loads((code / FILE).read_text()).get(release, []):
        if not (entry.get("why") and entry.get("programs")):
            sys.exit(f"{FILE}: an entry of {release} lacks its `why` or its `programs`: {entry}")
        programs.update(entry["programs"])
    return programs


def judge(part: str, outcome: Outcome, release: str, corrected: set[str]) -> list[str]:
    """Say why a part fails, and what to do. Return nothing if it passes."""
    if not outcome.is_finished:
        return [f"{part} has not run to its end, so its results are unknown."]
    listed = {name for name in corrected if name.startswith(f"{part}/")}
    complaints = []
    if unlisted := sorted(outcome.different - listed):
        complaints.append(
            f"These programs give other results. Mend the code, or if the release was wrong, add to {FILE}:\n"
            f'[["{release}"]]\nwhy = ""\nprograms = {json.dumps(unlisted, indent=2)}'
        )
    if stale := sorted(listed - outcome.different):
        complaints.append(f"These programs do not differ, so remove them from {FILE}: {', '.join(stale)}")
    return complaints
