"""The commands `bench kv`, `tasks` and `streams`, and their options. `run` carries them out."""

from __future__ import annotations

import sys
from typing import Any, Final

import click

from zcluster.base.text.escaping import escape
from zcluster.cli.bench.compare import compare
from zcluster.cli.bench.shared import (
    BOTH,
    FAILOVERS,
    OTHER_WORK,
    Values,
    csv_option,
    distinct_values,
    kv_options,
    together,
    use_settings_option,
)
from zcluster.cli.bench.sweep import sweep
from zcluster.cli.main import VerbGroup
from zcluster.cli.shared.app import App
from zcluster.cli.shared.arguments import DURATION, Size, file_option, output_option
from zcluster.cli.shared.signals import on_termination

load_options = together(
    click.option(
        "--vary",
        multiple=True,
        metavar="NAME=a,b",
        help="Compare values of a setting, an option of the load or --fault, on temporary clusters. Repeat it for "
        "all combinations. A single value applies to all. delay=0ms,5ms delays each message between nodes once.",
    ),
    use_settings_option,
    click.option(
        "--rounds",
        type=int,
        metavar="N",
        help="Temporary clusters for each variant (default: 8 with --vary, 3 with --engine both, else 1).",
    ),
    click.option(
        "--callers", type=int, metavar="N", help="Number of concurrent requests (default 16; with --rate, as needed)."
    ),
    click.option(
        "--rate",
        type=float,
        metavar="R",
        help="Open loop: send R requests per second, and measure latency from each request's scheduled time.",
    ),
    click.option(
        "--duration", type=DURATION, metavar="TIME", help="How long to measure (default 10s; 2s with --vary)."
    ),
    click.option("--requests", type=int, metavar="N", help="Instead of --duration: measure N requests in total."),
    click.option("--warmup", type=DURATION, metavar="TIME", help="Unmeasured start (default 1s; 500ms with --vary)."),
    click.option(
        "--slo",
        multiple=True,
        metavar="P=TIME",
        help="Latency objective for any percentile, such as p95=20ms; exit 8 if it is missed. Repeatable.",
    ),
    output_option,
    csv_option,
    file_option("--svg", writes="svg", text="Draw the figures that the run is about, and latency by percentile."),
    file_option(
        "--timeline",
        writes="svg",
        text="Draw throughput and latency over time as SVG, with each fault, election and checkpoint.",
    ),
)


@click.group("bench", cls=VerbGroup)
@click.pass_context
def bench(ctx: click.Context) -> None:
    """Measure throughput and latency, and compare settings.

    `bench kv`, `tasks` and `streams` measure the running cluster. With --vary NAME=a,b, they compare any setting or
    option on temporary clusters, and call each value faster, slower or undecided. A value takes about 25 s.

    \b
    Raft or Paxos?
      zcluster bench kv --vary engine=raft,paxos
    What do five nodes cost?
      zcluster bench kv --vary nodes=3,5 --svg nodes.svg
    What do buffered writes gain, and what can they lose?
      zcluster bench kv --vary durability=fsync,buffered --power-cut
    What does the election timeout cost when a leader hangs?
      zcluster bench kv --vary election_timeout_ms=600,2000 --fault pause
    A killed leader, or a hung one?
      zcluster bench kv --vary fault=kill,pause
    What do checkpoints buy?
      zcluster bench kv --vary checkpoint_bytes=1M,1G --restart
    Which rate meets my objective?
      zcluster bench sweep --slo p99=20ms
    What does the tail look like?
      zcluster bench kv --svg tail.svg
    Do checkpoints cause stalls?
      zcluster bench kv --engine raft --value-size 4K --timeline stalls.svg
    Which policy suits my task, resize(640) in work.py?
      zcluster bench tasks --function work:resize --arg 640 --vary balance=all

    These warnings say that a result may be distorted. They do not change the exit code.

    A stall: no request succeeded for half a second, or one took at least a second and at least ten times the p99. Look
    at `max`: without --rate, a stall delays too few requests to show in the percentiles.

    A busy machine: other programs, such as a local etcd, used at least a tenth of the cores. Other containers and
    virtual machines cannot be seen.

    The cluster: a node is down, a fault is injected, or the files are in memory, where a sync costs nothing.

    The load: the load generator or --callers limited the result, so the cluster may do more.

    The generator's delay: with --rate, sending late accounts for over a quarter of the p50 or p99 of `response`. The
    row `service` leaves that delay out.

    A short run: the answers came in a few bursts, a worker finished fewer than ten calls, or --requests is less than
    ten for each caller.

    An unused setting: the load does not depend on a setting that is compared. For example, it wrote no checkpoint.
    """
    import logging

    from zcluster.bench.loops import interrupt
    from zcluster.bench.other_work import OtherWork
    from zcluster.bench.scratch import LOGGER

    class Fitting(logging.Formatter):
        def format(self, record: logging.LogRecord) -> str:
            return ctx.ensure_object(App).fit(record.getMessage(), sys.stderr)

    ctx.meta[OTHER_WORK] = OtherWork()
    ctx.with_resource(on_termination(interrupt))
    to_stderr = logging.StreamHandler()
    to_stderr.setFormatter(Fitting())
    LOGGER.addHandler(to_stderr)
    ctx.call_on_close(lambda: LOGGER.removeHandler(to_stderr))


bench.add_command(sweep)
bench.add_command(compare)


def _run(kind: str, parameters: dict[str, Any]) -> None:
    from zcluster.cli.bench.run import run

    ctx = click.get_current_context()
    ctx.exit(run(ctx.ensure_object(App), kind, parameters))


def _last_value(ctx: click.Context, parameter: click.Parameter, given: tuple[Any, ...]) -> Any:
    """Return the last value of an option, with a warning if it replaces another."""
    if not given:
        return None
    if len(set(given)) > 1:
        option = parameter.opts[-1]
        ctx.ensure_object(App).say(
            escape(
                f"Only {option} {given[-1]} is used; to compare: --vary {parameter.name}={','.join(map(str, given))}"
            )
        )
    return given[-1]


_KV_RULES: Final = """\
With reads or --distribution zipf, all keys are stored first. Otherwise they are written in turn. If the default
number of keys does not fit into 80% of the free quota, it is lowered, but only without --vary, and only if at least
half of them fit or 256 MiB are free.

--processes cannot be combined with --rate, --failover or --power-cut. The exit code is 1 if one of the processes
dies or hangs. With --rate, at most 4,096 requests or 32 MiB are under way at once, unless --callers sets another limit.

--failover times an outage from the fault to the first acknowledgement of a write that a separate client sends once the
fault is in force. That client gives up after 25 s or five election timeouts, whichever is longer. The nodes notice a
kill at once. After `pause` (SIGSTOP) or `isolate`, which cuts the leader off from its peers but not from clients, they
wait for the election timeout.

--restart sends SIGKILL to every process of the cluster right after the load. It times the cluster from its start to the
first acknowledgement of a new client's write. The files stay in the page cache, so a start after a reboot takes longer.

--power-cut writes a checkpoint, repeats the load, and cuts at a random moment of the measured time, within its
first 30 s. Then it starts the cluster, and reads the keys back. A span is the time from the first lost acknowledgement
of a cut to its last. A loss under fsync exits with 8. --slo and the other figures leave both of these loads out.

With --requests N, all callers together send exactly N requests in each round, including those that fail. The
warm-up is extra, and --warmup 0 turns it off. Without --rate, there can be at most N callers. A run gives up when
no request has succeeded for 30 s.

Variants are shown as geometric means of their rounds, except that `max` is the longest wait and `errors` is the
sum. A ratio has Student's 99% confidence interval, unless there is only one round. The p99 stays undecided if more
than 1% of the requests failed, and the failover time if a cluster did not serve again. --timeline shows only the
first round. `--engine both` is like `--vary engine=raft,paxos`, with three rounds of 10 s. After Ctrl-C, only the
rounds that all variants have are compared.

With --json, the top-level figures are the first variant's. All are under `variants`, and with `--engine both` also
under `engines`.
"""
"""The part of the help that follows the options."""


@bench.command("kv", epilog=_KV_RULES)
@load_options
@click.option(
    "--processes", type=int, metavar="N", help="Instead of --callers: N processes with one blocking caller each."
)
@kv_options
@click.option(
    "--engine",
    type=Values(click.Choice(["raft", "paxos", BOTH])),
    multiple=True,
    callback=distinct_values,
    metavar="[raft|paxos|both]",
    help="Measure temporary clusters with this consensus engine; `both` compares the two.",
)
@click.option(
    "-n",
    "--nodes",
    type=int,
    multiple=True,
    callback=_last_value,
    metavar="N",
    help="With --engine or --vary: number of nodes (default 3).",
)
@click.option(
    "--durability",
    multiple=True,
    callback=_last_value,
    metavar="MODE",
    help="With --engine or --vary: fsync (default), buffered[:10ms], interval:10ms, none.",
)
@click.option(
    "--transport",
    multiple=True,
    callback=_last_value,
    metavar="KIND",
    help="With --engine or --vary: ipc (default), tcp.",
)
@click.option(
    "--failover",
    type=int,
    is_flag=False,
    flag_value=FAILOVERS,
    metavar="[N]",
    help="With --engine or --vary: also kill the leader N times per round (default 5), and time each outage.",
)
@click.option(
    "--fault",
    type=click.Choice(["kill", "pause", "isolate"]),
    help="What --failover does to the leader (default kill). It implies --failover.",
)
@click.option(
    "--power-cut",
    is_flag=True,
    default=None,
    help="With --engine or --vary: end each round with a power cut, and count the acknowledged writes that it loses.",
)
@click.option(
    "--restart",
    is_flag=True,
    default=None,
    help="With --engine or --vary: kill every process after each round's load, and time the restart.",
)
def kv(**parameters: Any) -> None:
    """Measure durable writes (and reads) of random keys.

    --callers are coroutines in one process, whose requests share messages. For the load of a web server with many
    worker processes, use --processes, such as 4, 16 or 64.

    By default the running cluster is measured. The keys are created under zcluster-bench/ and removed at the end, also
    after Ctrl-C.

    With --vary or --engine, temporary clusters are started and removed afterwards. Ctrl-C shows the results so far.

    \b
      zcluster bench kv --duration 3s
      zcluster bench kv --vary engine=raft,paxos
    """
    _run("kv", parameters)


@bench.command("tasks")
@load_options
@click.option(
    "--balance",
    type=Values(click.STRING),
    multiple=True,
    callback=distinct_values,
    metavar="POLICY,…",
    help="Compare these policies: built-in ones, `all` of them, or module:function. A single one is compared with all.",
)
@click.option(
    "-w",
    "--workers",
    type=int,
    metavar="N",
    help="With --balance or --vary: workers per node (default: 4 on one node, or 1 if you choose the nodes).",
)
@click.option(
    "--function",
    metavar="MODULE:FUNCTION",
    help="Measure your own task, such as work.py:f, beside a plain loop. Its output is dropped.",
)
@click.option(
    "--arg", multiple=True, metavar="VALUE", help="An argument of --function: JSON, or else text. Repeatable."
)
def tasks(**parameters: Any) -> None:
    """Measure no-op tasks or your own function, or compare balancing policies.

    Without --function, the result shows each worker's share of the tasks, and their path: through the router, or direct
    to a lent worker.

    Policies are compared if you pass --balance, such as --balance all, or if the cluster has a policy of your own. Each
    policy then gets a temporary cluster, the same sequence of sleeping tasks of mixed lengths, and no-op tasks one at a
    time. The exit code is 8 if a policy fails. With --json, each policy's figures are under `policies`. The top-level
    figures and --slo are the first policy's.

    --vary balance=all measures the same mixed tasks, or --function, in enough rounds for a verdict.

    The module of --function is imported only once. If it keeps a client, or stores the function's data at import, the
    plain loop can run only with the first temporary cluster. All variants then show that one figure for it.

    Before the warm-up, the command waits until every worker that the router can use has started a runner; with a
    policy of your own, only the workers that it chooses. It does not wait for a worker that is down, paused or busy
    with another task. After 10 s, it names the missing ones, and measures anyway. `help bench kv` has the rules of
    --rate, --requests and --vary.
    """
    _run("tasks", parameters)


@bench.command("streams")
@load_options
@click.option("--value-size", type=Size(), metavar="SIZE", help="Size of each record, such as 4K (default 256).")
@click.option("--batch", type=int, metavar="N", help="Records in each append (default 100, or 1 MiB if that is less).")
def streams(**parameters: Any) -> None:
    """Measure durable appends to a stream from concurrent callers, and then how fast one reader gets the records.

    Latency, throughput and --rate count appends; the verdicts of --vary count records. The stream is created under
    zcluster-bench/, keeps at most 256 MiB, and is deleted at the end, also after Ctrl-C.
    """
    _run("streams", parameters)
