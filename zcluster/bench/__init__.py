"""Load generation and measurement, for `zcluster bench` and the scenarios in `benchmarks/`.

    recorder      latencies in, percentiles out; bounded memory
    loops         closed and open loops: N callers that time each request; the result of one run
    processes     a closed loop of many processes, with one blocking caller each
    other_work    the processor time that other programs use meanwhile
    scratch       the keys, stream or archive of a run: created under a unique name, and removed at the end
    workload      the requests that the loops send to a cluster: `run_kv`, `run_tasks`
    placement     which worker ran each task, and by which path
    balancing     balancing policies side by side, on tasks of mixed lengths
    streams       the workload of `bench streams`
    report        a result as text, as JSON, and judged against service-level objectives
    comparison    measurements side by side: ratios, and whether one is worse
    failover      the outage after a fault of the leader, timed by a probe
    power_cut     the acknowledged writes that a power cut loses
    restart       the time from a killed cluster's start to its first write
    function      a user's own function as the task, compared with a plain loop
    quota         whether a load fits the capacity that a cluster has left
    variants      a *variant*: a temporary cluster with a load of any kind
    rounds        variants measured alternately
    intervals     the ratio of two figures, with its confidence interval
    verdicts      the scores and the conclusion of variants, for every output; `engines` has the JSON of `--engine both`
    tables        tables that fit a terminal
    caveats       the conditions that distort a result
    relevance     the compared settings on which a load does not depend
    spreadsheet   rounds and steps as CSV
    series        the requests of a run over time; `timeline` adds the cluster's events
    sweep         a throughput-latency curve, step by step, and its saturation
    rate_search   the highest rate that meets latency objectives
    plot          sweeps as SVG, or in characters
    pictures      variants, latency by percentile and timelines as SVG

Not here: the other systems that zcluster is compared with, and the scenarios (benchmarks/).

A *closed* loop keeps N callers busy and measures throughput, but it sends fewer requests to a stalled system. An *open*
loop sends at a fixed rate whatever happens, and counts latency from the moment a request was *meant* to be sent. A
stall then counts against every request that should have run meanwhile, which avoids coordinated omission. The load
generator also measures its own share of the processor, because on a small machine it competes with the cluster.
"""

from zcluster.bench.loops import Progress, Result
from zcluster.bench.recorder import Recorder, Summary
from zcluster.bench.report import Objective, check_objectives, header, parse_objective, table, to_json
from zcluster.bench.workload import run_kv, run_tasks

__all__ = [
    "Objective",
    "Progress",
    "Recorder",
    "Result",
    "Summary",
    "check_objectives",
    "header",
    "parse_objective",
    "run_kv",
    "run_tasks",
    "table",
    "to_json",
]
