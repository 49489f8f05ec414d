"""A generated workflow as a job of a real cluster. It kills its own process at the chosen points."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import zcluster
from tests.generated.workflows import trees
from tests.generated.workflows.oracle import Note
from tests.generated.workflows.program import Program

SCALE = 2e-5


def read_notes(path: Path) -> list[Note]:
    return [Note(*json.loads(line)) for line in path.read_text().splitlines()]


@zcluster.job
async def generated(seed: int, path: Path, deaths: list[int]) -> Any:
    """`deaths` count the beginnings and ends of effects."""
    lock = threading.RLock()

    def note(kind: str, name: str) -> None:
        with lock:
            with path.open("a") as file:
                file.write(json.dumps([kind, name, time.time()]) + "\n")
            is_effect = kind in ("began", "ended")
            if is_effect and sum(one.kind in ("began", "ended") for one in read_notes(path)) in deaths:
                note("died", "")
                os.kill(os.getpid(), signal.SIGKILL)

    note("run", "")
    return await Program(zcluster.current_job(), note, scale=SCALE).main(trees.generate(seed))
