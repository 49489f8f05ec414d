"""The lines that each job has printed: copying them to a log in the job's process, and finding them there again.

Jobs share processes and may overlap in one, so only the writer knows the job of a line. The process therefore taps its
own standard streams. Their output goes on unchanged, and each whole line of a job is also appended to one file:

    logs/job-output.log     ["QUEUE/REF", TIME, ATTEMPT, "TEXT"]    JSON, one array on each line

The supervisor rotates that file like any other log. Output never enters the store, so it cannot fill it.
"""

import io
import json
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Final, TextIO

from zcluster.errors import StorageError
from zcluster.jobs.model.info import OutputLine
from zcluster.jobs.model.records import reference
from zcluster.jobs.workflow.run import Run, current
from zcluster.system.run_files import append_to_log

LOG: Final = "logs/job-output.log"
UNFINISHED_CHARACTERS_MAX: Final = 64 << 10
"""An unfinished line is written anyway at this length."""


def _label(queue: str, job_id: str, created: int) -> str:
    return f"{queue}/{reference(job_id, created)}"


def _last_drawing(line: str) -> str:
    """Drop the text that was overwritten after a carriage return, such as the earlier states of a progress bar."""
    start = line.rstrip("\r").rfind("\r") + 1
    return line[start:]


class Recorder:
    """Copies the lines of this process's jobs to the log of the cluster in `directory`."""

    def __init__(self, directory: str) -> None:
        self._path = Path(directory, LOG)

    def tap(self, stream: TextIO) -> None:
        """Record what is written to a text stream. The object stays the same, since log handlers hold on to it."""
        vars(stream)["write"] = partial(self._write, stream.write)

    def tap_replacements(self) -> None:
        """Tap `sys.stdout` and `sys.stderr` if the user's code has reopened them, for example in another encoding."""
        for stream in (sys.stdout, sys.stderr):
            if type(stream) is io.TextIOWrapper and "write" not in vars(stream):
                with suppress(OSError, ValueError):  # it is closed, or has no descriptor
                    if stream.fileno() in (1, 2):
                        self.tap(stream)

    def _write(self, write: Callable[[str], int], text: str) -> int:
        written = write(text)
        run = current.get(None)
        if type(run) is not Run:  # a direct call has a subclass, and is not a job
            return written
        writer = (threading.get_ident(), id(write))
        *lines, rest = (run._unfinished_lines.pop(writer, "") + text).split("\n")
        rest = _last_drawing(rest)
        if len(rest) >= UNFINISHED_CHARACTERS_MAX:
            lines.append(rest)
        elif rest:
            run._unfinished_lines[writer] = rest
        if lines:
            self._append(run, lines)
        return written

    def finish_lines(self, run: Run) -> None:
        """At the end of a run, record what it has written since its last newline."""
        if run._unfinished_lines:
            self._append(run, list(run._unfinished_lines.values()))
            run._unfinished_lines.clear()
        self.tap_replacements()  # for the later jobs of this process

    def _append(self, run: Run, lines: list[str]) -> None:
        label = _label(run.queue, run.id, run._journal.record.created)
        now = round(time.time(), 3)
        texts = (_last_drawing(line).rstrip("\r") for line in lines)
        entries = "".join(json.dumps([label, now, run.attempt, text]) + "\n" for text in texts)
        append_to_log(self._path, entries.encode())


@cache
def start_recording() -> Recorder | None:
    """Tap the standard streams, once. Return None on Dask and Ray, whose processes are not ours."""
    from zcluster.tasks.worker import runner

    directory = os.environ.get("ZCLUSTER_DIRECTORY")
    if not runner.inside or not directory:
        return None
    recorder = Recorder(directory)
    for stream in runner.standard_streams():
        recorder.tap(stream)
    recorder.tap_replacements()
    return recorder


def read(directory: Path, queue: str, job_id: str, created: int, limit: int) -> list[OutputLine]:
    """Return the last `limit` lines of a job that the cluster in `directory` still has.

    Raises:
        StorageError: The log exists, but cannot be read.
    """
    start = f"[{json.dumps(_label(queue, job_id, created))},".encode()
    lines: deque[OutputLine] = deque(maxlen=limit)
    for path in (directory / f"{LOG}.1", directory / LOG):
        try:
            with open(path, "rb") as file:
                entries = [entry for entry in file if entry.startswith(start)]
        except FileNotFoundError:
            continue
        except OSError as error:
            raise StorageError(f"the output of jobs cannot be read from {path}: {error.strerror}") from None
        for entry in entries:
            with suppress(ValueError):  # a rotation or a full disk has cut the entry
                _, at, attempt, text = json.loads(entry)
                lines.append(OutputLine(at=at, attempt=attempt, text=text))
    return list(lines)
