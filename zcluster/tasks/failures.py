"""Failed tasks as text, for the workers' logs and the dashboard. Pure.

    runner --FailedRun--> worker: writes `log_entry` --Failure, in DONE--> router: RecentFailures --> timeline

Workers and the router unpickle nothing, so the exception and its traceback travel as text, separately from the result.
The text also reports two kinds of failure that the router would not see otherwise: failures of single calls inside a
chunk of `map`, and failures of loaned tasks.
"""

import re
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.types import Nanoseconds

EXCEPTION_CHARS_MAX: Final = 300
TRACEBACK_CHARS_MAX: Final = 8_000
_REPR: Final = re.compile(r"[\w.]+\(.*")
_REPR_END: Final = re.compile(r"""['"]?\)$""")
_ESCAPE: Final = re.compile(r"\\.")
_ESCAPED_SPACES: Final = {r"\n": "\n", r"\r": "", r"\t": " "}
_HEADLINE_END: Final = re.compile(r"(?:\n[ \r]*\n|Traceback \(most recent call last\):\n)+")
_FRAMES: Final = re.compile(r"\A  File .*\n(?: .*\n)*")
_JOB_ID: Final = re.compile(r"""(?<=\bjob )\\?['"].{1,400}?['"](?= \(\S+\) (?:failed in attempt|was cancelled))""")
_ADDRESS: Final = re.compile(r"(?<= at )0x[0-9a-f]+(?=>)")


def headline(error: str) -> str:
    r"""Return an error's first paragraph as one line, without any quoted traceback. `error` may be a repr.

    >>> headline("JobFailed: no\n  luck\n\nTraceback ..."), headline(repr(KeyError("no\n\nluck")))
    ('JobFailed: no luck', "KeyError('no…')")
    """
    ending = ""
    if _REPR.fullmatch(error):
        closing = _REPR_END.search(error)
        ending = "…" + (closing[0] if closing else "")
        error = _ESCAPE.sub(lambda match: _ESCAPED_SPACES.get(match[0], match[0]), error)
    first, *rest = _HEADLINE_END.split(error.strip())
    # The first paragraph only introduces the next one.
    if rest and (not first or first.rstrip(" \n'\"").endswith((":", "("))):
        following = rest.pop(0)
        first += "\n" + _FRAMES.sub("", following)
    line = " ".join(part.strip() for part in first.split("\n") if part.strip())
    return line + ending if rest else line


def without_ids(text: str) -> str:
    """Mask the parts in which otherwise equal failures differ: the id of a failed job, and the address of an object."""
    return _ADDRESS.sub("…", _JOB_ID.sub("…", text))


class FailedRun(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A failed run of a task.

    For a chunk, `calls` is the number of failed calls, and `exception` and `traceback` describe the first failure.
    """

    client: int
    number: int
    exception: str
    traceback: str = ""
    calls: int = 1


class Failure(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A failed run, with the display name of its function."""

    function: str
    run: FailedRun


def failed_run(client: int, number: int, exception: str, traceback: str = "", calls: int = 1) -> FailedRun:
    """Build a `FailedRun` whose texts have a bounded length, and whose exception takes one line."""
    if not traceback and "\n" in exception.strip():
        traceback = exception
    exception, traceback = _shorten(headline(exception), EXCEPTION_CHARS_MAX), _shorten(traceback, TRACEBACK_CHARS_MAX)
    return FailedRun(client, number, exception, traceback, calls)


def _shorten(text: str, limit: int) -> str:
    """Shorten a text by removing its middle, because both ends of a traceback matter."""
    if len(text) <= limit:
        return text
    half = limit // 2
    return f"{text[:half]} [... {len(text) - 2 * half:,} characters left out ...] {text[-half:]}"


def log_entry(failure: Failure, timestamp: str) -> bytes:
    """Format a failure for a worker's log. Further lines are indented, so that none looks like a new log entry."""
    run = failure.run
    calls = f" in {run.calls:,} calls, first" if run.calls > 1 else ""
    head = escape(f"{timestamp} task {failure.function or '(unknown)'} failed{calls}: {run.exception}")
    return ("\n    ".join([head, *escape_lines(run.traceback).splitlines()]) + "\n").encode()


class FailureGroup(msgspec.Struct, gc=False):
    """The failures of one function that have the same exception and traceback, once `without_ids` has masked the ids.

    `exception` and `traceback` come from the first failure. `worker` and `at` come from the latest one.
    """

    id: int
    function: str
    exception: str
    traceback: str
    worker: str = ""
    at: Nanoseconds = 0
    count: int = 0


class RecentFailures:
    """The latest distinct failures. Unlike the timeline, they are recorded even while no dashboard is open."""

    GROUPS_MAX: Final = 30

    def __init__(self) -> None:
        self._groups: dict[tuple[str, str, str], FailureGroup] = {}  # ordered so that the most recent group is last
        self._last_id = 0

    def add(self, worker: str, failures: Iterable[Failure], now: Nanoseconds) -> list[tuple[FailedRun, FailureGroup]]:
        """Record a worker's failures, and return each with its group."""
        added = []
        for failure in failures:
            run = failure.run
            key = (failure.function, without_ids(run.exception), without_ids(run.traceback))
            group = self._groups.pop(key, None)
            if group is None:
                # The id is based on the clock, so that a later router repeats no id.
                self._last_id = max(now // 1000, self._last_id + 1)
                group = FailureGroup(self._last_id, failure.function, run.exception, run.traceback)
            self._groups[key] = group
            group.worker, group.at, group.count = worker, now, group.count + run.calls
            if len(self._groups) > self.GROUPS_MAX:
                del self._groups[next(iter(self._groups))]
            added.append((run, group))
        return added

    def describe(self) -> list[dict[str, Any]]:
        """Return the groups, the latest first."""
        return [msgspec.structs.asdict(group) for group in reversed(self._groups.values())]
