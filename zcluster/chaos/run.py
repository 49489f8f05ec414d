"""One run of chaos: faults one after the other, callers meanwhile, then a sound cluster again and a verdict.

    alone -> healthy? -> callers -> [ fault begins, lasts, ends -> calm ] ... -> all ended -> healthy? -> verdict

However the run ends (done, interrupted, an error), what was killed is started, what was paused goes on, and the network
is healed; faults of the network carry a deadline besides, for the case that this process is killed. Then the keys of
the run are removed. One that was interrupted has a verdict too, on what was seen so far; so has one whose cluster was
taken down meanwhile, which ends at once, and undoes nothing: `up` starts all nodes.
"""

from __future__ import annotations

import os
import re
import secrets
import signal
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Protocol, TextIO

import msgspec

from zcluster import config, events
from zcluster.base.problems import text
from zcluster.chaos.schedule import DEFAULT_KINDS, LEADER, Fault, describe, draw_schedule, halves
from zcluster.chaos.traffic import Traffic, longest_gap_ns
from zcluster.checker.history import parse_history
from zcluster.checker.verdict import Verdict, check_record
from zcluster.client.requests import Strong
from zcluster.errors import Conflict, Degraded, Error, InvalidInput, Timeout
from zcluster.system import run_files

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster

PREFIX: Final = "zcluster-chaos/"
_RUN_KEY: Final = re.compile(PREFIX + r"[0-9a-f]{8}/\w+")
"""Of the keys that callers use; each run adds a name of its own."""
KEYS: Final = 5
CALLERS_MAX: Final = 256
RATE_MAX: Final = 100_000.0
FIRST_WRITE_S: Final = 10.0
HEALTHY_S: Final = 30.0
PASSING: Final = {"no_leader", "node_unreachable", "router_unreachable"}
"""Problems that end by themselves, within SETTLES_S: after `heal`, say, another leader may have to be elected."""
SETTLES_S: Final = 5.0
LOOK_S: Final = 0.1
TICK_S: Final = 0.25
INTERRUPTED: Final = "interrupted"
TAKEN_DOWN: Final = "the cluster was taken down"
RUNNING: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Done(msgspec.Struct):
    """A fault that was done. `nodes` it met; `problem`: why it could not be done, or ended; empty: it was.

    `without_write_ms`: the longest time without an acknowledged write from its beginning to that of the next fault.
    """

    fault: Fault
    nodes: list[str]
    text: str
    at_s: float
    without_write_ms: float = 0.0
    problem: str = ""


class Outcome(msgspec.Struct):
    """`history`: the file that is kept; None: it was not asked for, and nothing is wrong. `problems`: what is not as it
    should be after all faults have ended. `stopped`: why it ended before its time, INTERRUPTED or TAKEN_DOWN; or empty.
    """

    seed: int
    done: list[Done]
    verdict: Verdict
    statuses: dict[str, int]
    longest_without_write_ms: float
    seconds: float
    history: Path | None
    problems: list[str]
    stopped: str = ""


class _TakenDown(Exception):
    """The run's cluster was stopped or replaced, so no more faults can be injected."""


class Watcher(Protocol):
    """Receives the progress of a run. The `now` of `tick` describes the active fault, and is empty without one."""

    def begins(self, schedule: Sequence[Fault]) -> None: ...
    def tick(self, seconds: float, writes: int, errors: int, now: str) -> None: ...
    def done(self, done: Done) -> None: ...
    def says(self, text: str) -> None: ...
    def warns(self, text: str) -> None: ...


class Silence:
    """A watcher that ignores everything."""

    def begins(self, schedule: Sequence[Fault]) -> None: ...
    def tick(self, seconds: float, writes: int, errors: int, now: str) -> None: ...
    def done(self, done: Done) -> None: ...
    def says(self, text: str) -> None: ...
    def warns(self, text: str) -> None: ...


def run_chaos(
    cluster: Cluster,
    *,
    seed: int,
    every_s: float = 5.0,
    for_s: float = 60.0,
    kinds: Sequence[str] = DEFAULT_KINDS,
    callers: int = 8,
    rate: float = 400.0,
    history: Path | None = None,
    judge_s: float = 60.0,
    watcher: Watcher | None = None,
) -> Outcome:
    """Inject faults into a healthy cluster for a while, and check the history of clients that run meanwhile.

    All faults have ended when this returns or raises.

    Args:
        kinds: The kinds of faults, from `schedule.KINDS`.
        rate: The operations per second of all callers together.
        history: The file for the history. With None, it is kept only if it is wrong or undecided.
        judge_s: The time limit of the check, after which the verdict is "undecided".

    Raises:
        Degraded: The cluster is not healthy at the beginning.
        Conflict: Another run is under way.
        InvalidInput: A kind of fault is unknown, or a number is out of range.
        Error: An operation on the cluster failed.
    """
    chaos = Chaos(
        cluster,
        seed=seed,
        every_s=every_s,
        for_s=for_s,
        kinds=kinds,
        callers=callers,
        rate=rate,
        watcher=watcher,
    )
    return chaos.run(history=history, judge_s=judge_s)


class Chaos:
    """The faults of one run; see `run_chaos`."""

    reads: Sequence[Strong] = ("linearizable", "lease", "cached")
    """The read consistencies that callers use. Only the test that provokes a bad verdict changes this."""

    def __init__(
        self,
        cluster: Cluster,
        *,
        seed: int,
        every_s: float,
        for_s: float,
        kinds: Sequence[str] = DEFAULT_KINDS,
        callers: int = 8,
        rate: float = 400.0,
        watcher: Watcher | None = None,
    ) -> None:
        if not 1 <= callers <= CALLERS_MAX:
            raise InvalidInput(f"callers must be from 1 to {CALLERS_MAX}, not {callers}")
        if not 0 < rate <= RATE_MAX:
            raise InvalidInput(f"rate must be above 0 and at most {RATE_MAX:,.0f} operations per second, not {rate:g}")
        self._callers = callers
        self._rate = rate
        self.cluster = cluster
        self.seed = seed
        self.for_s = for_s
        self.schedule = draw_schedule(seed, cluster.staying, every_s=every_s, for_s=for_s, kinds=kinds)
        self._watcher: Watcher = watcher if watcher is not None else Silence()
        self._injector = FaultInjector(cluster)
        self._began_ns = 0
        self._done: list[Done] = []
        self._stopped = ""
        self._asked_to_end = threading.Event()
        self._cluster_id = ""

    # -- the whole ----------------------------------------------------------------------------------------------------
    def run(self, *, history: Path | None = None, judge_s: float = 60.0) -> Outcome:
        with self._alone():
            self._check_healthy()
            run_id = secrets.token_hex(4)
            path = history or Path(tempfile.gettempdir()) / f"zcluster-chaos-{self.cluster.name}-{run_id}.jsonl"
            with _open_history(path) as stream:
                try:
                    problems, seconds = self._record(stream, run_id)
                except BaseException:
                    if history is None:
                        with suppress(OSError):
                            path.unlink()
                    raise
        outcome = self._judge(path, history, judge_s, problems, seconds)
        self._tell(
            "chaos_ended",
            faults=len(outcome.done),
            seconds=round(seconds, 1),
            stopped=outcome.stopped or None,
            verdict=outcome.verdict.result,
            operations=sum(outcome.statuses.values()),
            problems=problems or None,
        )
        return outcome

    def _tell(self, event: str, **facts: Any) -> None:
        """Append an event to the cluster's event file."""
        events.record(self.cluster.directory, event, **facts)

    @contextmanager
    def _alone(self) -> Iterator[None]:
        """Hold the cluster's chaos lock, because two runs at once could take the majority away.

        Raises:
            Conflict: Another run is under way.
        """
        try:
            held = run_files.lock(self.cluster.directory / "run" / "chaos.lock")
        except Conflict:
            raise Conflict(f"chaos is already running on {self.cluster.name!r}; wait until it has ended") from None
        try:
            yield
        finally:
            run_files.unlock(held)

    def _check_healthy(self) -> None:
        """Raise Degraded unless the cluster is healthy. Problems in PASSING get SETTLES_S to end by themselves."""
        give_up = time.monotonic() + SETTLES_S
        while (status := self.cluster.describe().summary).state != "healthy":
            codes = {problem.code for problem in status.problems}
            if not codes or codes - PASSING or time.monotonic() >= give_up:
                why = text(status, config.command(self.cluster.directory))
                error = Degraded(f"{self.cluster.name!r} is not healthy, and one more fault could stop it: {why}")
                raise error.because(status)
            time.sleep(LOOK_S)

    def _record(self, stream: TextIO, run_id: str) -> tuple[list[str], float]:
        """Run the callers under the faults, and record their history in `stream`.

        Returns:
            The problems that remain afterwards, and the duration in seconds.
        """
        self._cluster_id = self.cluster.spec.cluster_id
        self._remove_keys()
        traffic = Traffic(
            self.cluster.connect,
            clients=self._callers,
            callers=1,
            keys=KEYS,
            prefix=f"{PREFIX}{run_id}/",
            seed=self.seed,
            consistency=self.reads,
            pace_s=self._callers / self._rate,
            stream=stream,
        )
        try:
            traffic.start()
            if not traffic.wait_writes(1, FIRST_WRITE_S):
                raise Timeout(f"no write was acknowledged within {FIRST_WRITE_S:g} s; no fault was injected")
            self._began_ns = time.monotonic_ns()
            self._watcher.begins(self.schedule)
            self._tell("chaos", faults=len(self.schedule), seconds=self.for_s, seed=self.seed)
            try:
                with _noted(self._asked_to_end):
                    self._do_all(traffic)
            except KeyboardInterrupt:
                self._stopped = INTERRUPTED
            except _TakenDown:
                self._stopped = TAKEN_DOWN
            seconds = (time.monotonic_ns() - self._began_ns) / 1e9
        except BaseException as error:
            problems = self._finish(traffic)
            for problem in problems:
                self._watcher.warns(problem)
            kind = type(error).__name__
            self._tell("chaos_failed", error=kind, reason=str(error) or kind, problems=problems or None)
            raise
        return self._finish(traffic), seconds

    def _finish(self, traffic: Traffic) -> list[str]:
        """End everything that is under way.

        Returns:
            What is not as it should be.
        """
        with _uninterrupted():
            if self._stopped == TAKEN_DOWN:
                return attempt(lambda: traffic.stop(abandon=True), "the end of the history may be missing")
            if self._stopped:
                self._watcher.says("ending the active faults")
            problems = self._injector.end()
            problems += self._wait_healthy()
            problems += attempt(traffic.stop, "the last reads are missing")
            return problems + attempt(self._remove_keys, "the run's keys were not removed")

    def _wait_healthy(self) -> list[str]:
        return attempt(lambda: self.cluster.wait_healthy(HEALTHY_S), "the cluster did not become healthy again")

    def _remove_keys(self) -> None:
        """Remove the keys of this run and of earlier ones that were killed; only one run is active at a time."""
        with self.cluster.connect() as client:
            for key in client.kv.list(PREFIX):
                if _RUN_KEY.fullmatch(key):
                    client.kv.delete(key)

    def _judge(self, path: Path, history: Path | None, judge_s: float, problems: list[str], seconds: float) -> Outcome:
        """Check the history at `path`, and return the outcome.

        The file is deleted if the history is linearizable and the caller did not name a `history` file.
        """
        self._watcher.says("checking the history")
        with open(path, encoding="utf-8") as file:
            operations = parse_history(file)
        verdict = check_record(operations, judge_s)
        kept: Path | None = path
        if history is None and verdict.result == "linearizable":
            path.unlink()
            kept = None
        return Outcome(
            self.seed,
            self._done,
            verdict,
            dict.fromkeys(("ok", "fail", "unknown"), 0) | Counter(o.status for o in operations),
            max((done.without_write_ms for done in self._done), default=0.0),
            seconds,
            kept,
            problems,
            self._stopped,
        )

    # -- the faults ---------------------------------------------------------------------------------------------------
    def _do_all(self, traffic: Traffic) -> None:
        """Inject each fault at its time, and measure the longest time without a write until the next one."""
        for i, fault in enumerate(self.schedule):
            self._sleep_until(fault.at_s, traffic, "")
            begin_ns = time.monotonic_ns()
            done = Done(fault, [], str(fault), (begin_ns - self._began_ns) / 1e9)
            self._done.append(done)
            try:
                self._do(fault, done, traffic)
                following = self.schedule[i + 1].at_s if i + 1 < len(self.schedule) else self.for_s
                self._sleep_until(following, traffic, "")
            finally:  # also of the last one before an interruption
                done.without_write_ms = longest_gap_ns(traffic.operations(), begin_ns, time.monotonic_ns()) / 1e6
                without_ms = round(done.without_write_ms, 1)
                problem = done.problem or None
                self._tell("chaos_measured", number=fault.number, without_write_ms=without_ms, problem=problem)
                self._watcher.done(done)

    def _do(self, fault: Fault, done: Done, traffic: Traffic) -> None:
        """Inject one fault, and end it when its time is over."""
        try:
            done.nodes = self._injector.find(fault)
            word = f"{self.cluster.spec.leader_word} " if fault.whom == (LEADER,) else ""
            done.text = describe(fault, [word + name for name in done.nodes])
            self._tell("chaos_fault", number=fault.number, text=done.text, nodes=done.nodes, lasts_s=fault.lasts_s)
            self._injector.begin(fault, done.nodes)
            self._sleep_until(fault.at_s + fault.lasts_s, traffic, done.text)
        except Error as error:
            self._check_there()
            done.problem = str(error)
        problems = self._injector.end()
        done.problem = done.problem or "; ".join(problems)

    def _check_there(self) -> None:
        """Check that the cluster of this run still exists.

        Raises:
            _TakenDown: It was stopped, or another cluster now has its name.
        """
        if not self.cluster.running or self.cluster.spec.cluster_id != self._cluster_id:
            raise _TakenDown

    def _sleep_until(self, at_s: float, traffic: Traffic, now: str) -> None:
        """Sleep until this many seconds after the start, showing the progress."""
        pause = threading.Event()
        while True:
            if self._asked_to_end.is_set():
                raise KeyboardInterrupt
            traffic.check()
            self._check_there()
            seconds = (time.monotonic_ns() - self._began_ns) / 1e9
            self._watcher.tick(seconds, traffic.writes, traffic.errors.total(), now)
            if seconds >= at_s:
                return
            pause.wait(min(TICK_S, at_s - seconds))


LEADER_S: Final = 2.0
LEFT_ALONE_S: Final = 5.0
"""If no command ends a network fault, it expires this long after its planned end."""


class FaultInjector:
    """One fault at a time, to one cluster, and its end.

    Whatever was begun is remembered until its end has worked: what cannot be ended now is tried again with the next
    fault, and once more when the run is over.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._killed: list[str] = []
        self._paused: list[str] = []
        self._network_touched = False

    def find(self, fault: Fault) -> list[str]:
        """Return the names of the nodes that a fault hits. Without a leader, the fault's number chooses one."""
        if fault.whom != (LEADER,):
            return list(fault.whom)
        try:
            return [self._cluster.wait_leader(LEADER_S).name]
        except Timeout:
            names = self._cluster.staying
            return [names[fault.number % len(names)]]

    def begin(self, fault: Fault, names: list[str]) -> None:
        """Inject a fault into the named nodes.

        Raises:
            Error: The cluster refuses the fault, or cannot be reached.
        """
        cluster, kind, selector = self._cluster, fault.kind, ",".join(names)
        limit_s = fault.lasts_s + LEFT_ALONE_S
        if kind in ("kill", "kill-all"):
            self._killed = names
            cluster.kill(selector)
            return
        if kind == "pause":
            self._paused = names
            cluster.pause(selector)
            return
        self._network_touched = True
        if kind == "slow":
            cluster.slow(names, fault.amount, seconds=limit_s)
        elif kind == "flaky":
            cluster.flaky(names, fault.amount, duplicate=fault.doubled, seconds=limit_s)
        elif fault.shape == "bridge":
            cluster.partition(*halves(list(cluster.nodes), names[0]), bridge=names, seconds=limit_s)
        elif fault.shape == "minority":
            cluster.partition(names, seconds=limit_s)
        else:
            direction: Any = fault.shape if fault.shape in ("in", "out") else "both"
            cluster.isolate(names, direction=direction, seconds=limit_s)

    def end(self, lift: Callable[[], object] | None = None) -> list[str]:
        """End everything that was begun. A network fault ends with `lift`, or else with `heal`.

        Returns:
            What did not work.
        """
        cluster = self._cluster
        problems = []
        if self._paused:
            found = attempt(lambda: cluster.resume(",".join(self._paused)), f"{' '.join(self._paused)} may be paused")
            self._paused = self._paused if found else []
            problems += found
        if self._killed:
            found = attempt(lambda: cluster.start(",".join(self._killed)), f"{' '.join(self._killed)} may be down")
            self._killed = self._killed if found else []
            problems += found
        if self._network_touched:
            found = attempt(lift or cluster.heal, f"the network heals automatically within {LEFT_ALONE_S:g} s")
            self._network_touched = bool(found)
            problems += found
        return problems


def attempt(action: Callable[[], object], meaning: str) -> list[str]:
    """Call `action`. Return an empty list, or one message that begins with `meaning` if it raises Error or OSError."""
    try:
        action()
    except (Error, OSError) as error:
        return [f"{meaning}: {error}"]
    return []


def _open_history(path: Path) -> TextIO:
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    except OSError as error:
        raise InvalidInput(f"cannot write the history to {path}: {error.strerror}") from None
    return os.fdopen(descriptor, "w", encoding="utf-8")


@contextmanager
def _noted(asked: threading.Event) -> Iterator[None]:
    """Make the signals in RUNNING set `asked` before their usual handlers run, during the block.

    A handler's exception alone is not reliable: it is lost if it is raised inside a `__del__`.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    kept = {number: handler for number in RUNNING if callable(handler := signal.getsignal(number))}

    def note(number: int, frame: FrameType | None) -> None:
        asked.set()
        kept[signal.Signals(number)](number, frame)

    for number in kept:
        signal.signal(number, note)
    try:
        yield
    finally:
        for number, handler in kept.items():
            signal.signal(number, handler)


@contextmanager
def _uninterrupted() -> Iterator[None]:
    """Ignore the signals in RUNNING during the block, so that the faults get ended. Only the main thread can."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    kept = {number: signal.signal(number, signal.SIG_IGN) for number in RUNNING}
    try:
        yield
    finally:
        for number, handler in kept.items():
            signal.signal(number, handler)
