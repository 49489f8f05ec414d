"""`demo`: start a private cluster, kill its leader under a writer and a job's process under it, and see what survived.

Everything shown was measured in this run; a lost write or job makes the demo fail with exit code 8.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sysconfig
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import click

from zcluster.base.text import engine_words as words
from zcluster.cli.main import verb
from zcluster.cli.shared.app import CHECK_FAILED, App, pass_app, styled

if TYPE_CHECKING:
    from zcluster.admin.local import LocalCluster
    from zcluster.api import Client
    from zcluster.config import Engine

FILES_MAX: Final = 1500
WORDS_KEPT: Final = 500
WRITES_AROUND: Final = 200
"""Acknowledged writes to see before the kill, and again after it."""
RECOVERY_S_MAX: Final = 15.0
_NOT_COUNTED: Final = frozenset({"site-packages", "dist-packages", "test", "tests", "idle_test", "__pycache__"})


@dataclass
class Story:
    """The demo's measurements, for the summary and for --json."""

    nodes: int
    workers: int
    engine: str = words.RAFT
    start_s: float = 0.0
    files: int = 0
    words: int = 0
    most_common: list[tuple[str, int]] = field(default_factory=list)
    count_s: float = 0.0
    keys_written: int = 0
    killed: str = ""
    new_leader: str = ""
    without_service_ms: float = 0.0
    acknowledged: int = 0
    unknown: int = 0
    read_back: int = 0
    lost: list[str] = field(default_factory=list)
    rejoin_s: float = 0.0
    job_attempts: int = 0
    job_rerun_ms: float = 0.0
    job_survived: bool = False
    seconds: float = 0.0


class Writer(threading.Thread):
    """Writes one key after the other until told to stop, and remembers what was acknowledged."""

    def __init__(self, client: Client) -> None:
        super().__init__(name="demo-writer", daemon=True)
        self._kv = client.kv
        self._ending = threading.Event()
        self._milestone = WRITES_AROUND
        self.reached = threading.Event()
        self.acknowledged: dict[str, bytes] = {}
        self.unknown = 0
        self.failure: BaseException | None = None

    def run(self) -> None:
        from zcluster.errors import NoQuorum, Unknown

        number = 0
        try:
            while not self._ending.is_set():
                number += 1
                key, value = f"demo/write/{number:06d}", str(number).encode()
                try:
                    self._kv.put(key, value)
                except Unknown:
                    self.unknown += 1
                    continue
                except NoQuorum:
                    continue  # certainly not applied
                self.acknowledged[key] = value
                if len(self.acknowledged) >= self._milestone:
                    self.reached.set()
        except BaseException as error:
            self.failure = error
            self.reached.set()

    def wait(self, timeout_s: float) -> bool:
        """Wait until the next milestone of acknowledged writes, and return whether it was reached in time.

        Raises:
            Exception: Whatever ended the writer.
        """
        reached = self.reached.wait(timeout_s)
        if self.failure is not None:
            raise self.failure
        return reached

    def expect_more(self) -> None:
        """The next milestone is WRITES_AROUND acknowledgements from now."""
        self.reached.clear()
        self._milestone = len(self.acknowledged) + WRITES_AROUND

    def stop(self) -> None:
        self._ending.set()
        self.join(RECOVERY_S_MAX)


def library_files() -> list[str]:
    """Source files of the standard library, at most FILES_MAX, always the same ones."""
    found: list[str] = []
    for directory, below, names in os.walk(sysconfig.get_path("stdlib")):
        below[:] = sorted(set(below) - _NOT_COUNTED)  # pruned while walking: what is installed there may be huge
        found += [os.path.join(directory, name) for name in sorted(names) if name.endswith(".py")]
        if len(found) >= FILES_MAX:
            break
    return found[:FILES_MAX]


@verb("demo")
@click.option("-n", "--nodes", type=click.IntRange(3, 9), default=3, metavar="N", help="Number of nodes (default 3).")
@click.option(
    "-w", "--workers", type=click.IntRange(1, 16), default=1, metavar="N", help="Workers per node (default 1)."
)
@click.option("--engine", type=click.Choice(["raft", "paxos"]), default="raft", help="Consensus protocol.")
@pass_app
@click.pass_context
def demo(ctx: click.Context, app: App, nodes: int, workers: int, engine: Engine) -> None:
    """Start a temporary cluster on this machine, and watch it survive a leader crash.

    The demo counts words with Python tasks, writes keys, and kills the leader with SIGKILL while a client is writing.
    It measures the time without service and reads every key back. Then it kills the process of a running job, which
    runs again. Exits 8 if a write or the job was lost.
    """
    app.say(
        "A temporary cluster on this machine: real processes, real disks, a real crash. It is removed afterwards.\n"
    )
    app.transient("   starting …")
    story = Story(nodes, nodes * workers, engine)
    began = time.monotonic()
    from zcluster.admin.local import LocalCluster

    with LocalCluster(nodes=nodes, workers=workers, engine=engine) as cluster:
        story.start_s = time.monotonic() - began
        app.step("cluster is ready", f"{nodes} nodes, {story.workers} workers", story.start_s)
        with cluster.connect() as client:
            counts = _count(app, client, story)
            written = _write(app, client, counts, story)
            _kill(app, cluster, client, written, story)
            _read_back(app, client, written, story)
            _rejoin(app, cluster, story)
            _kill_job(app, client, story)
    story.seconds = time.monotonic() - began
    rounded = {k: round(v, 3) if isinstance(v, float) else v for k, v in story.__dict__.items()}
    survived = not story.lost and story.job_survived
    app.emit(rounded | {"survived": survived})
    _summary(app, story)
    ctx.exit(0 if survived else CHECK_FAILED)


def _count(app: App, client: Client, story: Story) -> Counter[str]:
    """Count the words in the standard library with tasks, note the figures in `story`, and return the counts."""
    from zcluster.cli.demo.task import count_words

    began = time.monotonic()
    files = library_files()
    counts: Counter[str] = Counter()
    for done, result in enumerate(client.map(count_words, files), start=1):
        counts.update(result)
        if done % 10 == 0:
            app.transient(f"   counting words … {done:,} of {len(files):,} files")
    story.files, story.words, story.most_common = len(files), counts.total(), counts.most_common(4)
    story.count_s = time.monotonic() - began
    app.step("words counted", f"{len(files):,} files as tasks", story.count_s)
    app.say(f"     {story.words:,} words in Python's standard library; {_often(story)}")
    return counts


def _often(story: Story) -> str:
    return "most frequent: " + ", ".join(f"{word} ({count:,})" for word, count in story.most_common)


def _write(app: App, client: Client, counts: Counter[str], story: Story) -> dict[str, bytes]:
    """Store the most frequent words.

    Returns:
        What is in the store now.
    """
    began = time.monotonic()
    written = {f"demo/word/{word}": str(count).encode() for word, count in counts.most_common(WORDS_KEPT)}

    async def put_all() -> None:
        await asyncio.gather(*(client.aio.kv.put(key, value) for key, value in written.items()))

    asyncio.run(put_all())
    story.keys_written = len(written)
    app.step("counts written", f"{len(written):,} keys, on disk", time.monotonic() - began)
    return written


def _kill(app: App, cluster: LocalCluster, client: Client, written: dict[str, bytes], story: Story) -> None:
    """Kill the leader while a `Writer` runs, and measure the outage. Its acknowledged writes are added to `written`."""
    from zcluster.bench.failover import probing
    from zcluster.errors import NoQuorum

    leader = cluster.wait_leader(RECOVERY_S_MAX)
    story.killed = leader.name
    pid = leader.pid
    writer = Writer(client)
    with probing(cluster, leader) as probe:
        writer.start()
        try:
            writer.wait(RECOVERY_S_MAX)
            probe.strike(leader.kill)
            writer.expect_more()
            app.step(f"{words.leader_word(story.engine)} killed", f"{leader.name}, pid {pid}, SIGKILL")
            app.transient("   still writing …")
            outage_ms = probe.outage_ms()
            if outage_ms is None or not writer.wait(RECOVERY_S_MAX):
                raise NoQuorum(f"no service within {RECOVERY_S_MAX:g} s after the leader was killed")
        finally:
            writer.stop()
    story.without_service_ms = outage_ms
    story.new_leader = cluster.wait_leader(RECOVERY_S_MAX).name
    story.acknowledged, story.unknown = len(writer.acknowledged), writer.unknown
    written |= writer.acknowledged
    app.step("service is back", f"{story.new_leader} leads now")
    text = styled(f"{story.without_service_ms:.0f} ms", bold=True)
    app.say("     " + text + " without service, from the kill to the next acknowledged write")


def _read_back(app: App, client: Client, written: dict[str, bytes], story: Story) -> None:
    """Read every acknowledged key after the crash, and note in `story` those that are missing or wrong."""
    began = time.monotonic()

    async def get_all() -> list[bytes | None]:
        return await asyncio.gather(*(client.aio.kv.get(key) for key in written))

    values = asyncio.run(get_all())
    story.lost = [key for (key, value), found in zip(written.items(), values, strict=True) if found != value]
    story.read_back = len(written) - len(story.lost)
    if story.lost:
        app.clear_transient()
        app.error(f"{len(story.lost)} acknowledged keys are lost or wrong, including {story.lost[0]}")
    else:
        app.step("every key read back", f"{story.read_back:,} of {len(written):,}", time.monotonic() - began)


def _rejoin(app: App, cluster: LocalCluster, story: Story) -> None:
    """Start the killed node again, and measure the time until the cluster is healthy."""
    began = time.monotonic()
    app.transient(f"   starting {story.killed} again …")
    cluster.start(story.killed)
    cluster.wait_healthy(RECOVERY_S_MAX)
    story.rejoin_s = time.monotonic() - began
    app.step(f"{story.killed} started again", "caught up", story.rejoin_s)


def _kill_job(app: App, client: Client, story: Story) -> None:
    """Run a job, kill its process between two steps, and check that it finishes without repeating the first step."""
    from zcluster.cli.demo import job as demo_job

    app.transient("   starting a job …")
    with client.kv.watch(demo_job.PID_KEY) as runs, client.jobs.run(demo_job):
        job = client.jobs.enqueue(demo_job.ship_order)
        pid = int(runs.next(RECOVERY_S_MAX).value or b"")
        killed_ns = time.monotonic_ns()
        os.kill(pid, signal.SIGKILL)
        app.step("running job killed", f"pid {pid}, SIGKILL")
        runs.next(RECOVERY_S_MAX)
        story.job_rerun_ms = (time.monotonic_ns() - killed_ns) / 1e6
        info = job.wait(RECOVERY_S_MAX)
    story.job_attempts = info.attempt
    story.job_survived = info.state == "done" and client.kv.get(demo_job.CHARGES_KEY) == b"1"
    if not story.job_survived:
        app.error(f"the job did not finish with exactly one charge; its state is {info.state}")
        return
    app.step("the job ran again", f"done in attempt {info.attempt}")
    text = styled(f"{story.job_rerun_ms:.0f} ms", bold=True)
    app.say("     " + text + " after the kill; the step that it had finished was not repeated")


def _summary(app: App, story: Story) -> None:
    total = story.keys_written + story.acknowledged
    if not story.lost and story.job_survived:
        app.explain(
            f"\nSurvived: all {total:,} acknowledged writes, {story.acknowledged:,} of them made around the crash,"
            " and the job.\n"
            f"Without service: {story.without_service_ms:.0f} ms.  The whole demo: {story.seconds:.1f}s.\n"
        )
    app.show("Try next:")
    commands: list[tuple[str, str]] = [
        ("up", "start a persistent cluster"),
        ("kill leader && {} status", "the same crash, by hand"),
        ("submit math:factorial 20", "a Python function on a worker"),
        ("bench kv --callers 64", "how fast it is here"),
        ("down", "stop it; the data is kept"),
    ]
    lines = [(f"{app.program} {arguments.format(app.program)}", what) for arguments, what in commands]
    longest = max(len(command) for command, _ in lines)
    for command, what in lines:
        app.show(f"  {command:<{longest}}   {what}")
