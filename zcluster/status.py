"""What is wrong with a cluster, what helps, and what a change waits for: codes and facts, and their text for people.

    Problem      something is not as it should be            status --json: problem_details
    Fix          the command that helps                      fix_details
    ChangeStep   what a change of the nodes waits for        change.steps
    Failure      why a node refuses to start                 failure_code, failure

Programs decide by codes; `text` is the only place that turns them into words, and nobody reads those again. Pure.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

Facts = dict[str, Any]


class Problem(msgspec.Struct, frozen=True):
    """`code`: a key of PROBLEMS. `nodes`: the nodes, or processes, that it is about. `facts`: what the text names."""

    code: str
    nodes: tuple[str, ...] = ()
    facts: Facts = {}


class ChangeStep(msgspec.Struct, frozen=True):
    """`code`: a key of CHANGE_STEPS; else as `Problem`."""

    code: str
    nodes: tuple[str, ...] = ()
    facts: Facts = {}


class Fix(msgspec.Struct, frozen=True):
    """`zcluster VERB ARGS`. `first`: a key of FIRST, what has to be done or decided before; with an empty `verb` that
    is all."""

    verb: str
    args: tuple[str, ...] = ()
    first: str = ""
    facts: Facts = {}


DISK_FULL: Final = "DiskFull"
"""The code of a failure for want of room, whatever the class of its error."""
OUT_OF_MEMORY: Final = "OutOfMemory"
"""The same for want of memory."""


class Failure(msgspec.Struct, frozen=True):
    """Why a node refuses to start, or has stopped. `code`: the class of the error; empty: not known."""

    code: str
    reason: str

    @classmethod
    def parse(cls, found: str) -> Failure:
        """From the error file of a node: `CLASS: reason`. A supervisor may have guessed a reason without a class."""
        code, colon, reason = found.partition(": ")
        return cls(code, reason) if colon and code.isidentifier() else cls("", found)


class ClusterStatus(msgspec.Struct, frozen=True):
    """The judgement of a status."""

    cluster: str = ""
    state: str = ""
    problems: tuple[Problem, ...] = ()
    fixes: tuple[Fix, ...] = ()

    @classmethod
    def read(cls, found: Mapping[str, Any]) -> ClusterStatus:
        """From what `Cluster.status` gives."""
        problems = msgspec.convert(found["problem_details"], tuple[Problem, ...])
        return cls(found["cluster"], found["state"], problems, msgspec.convert(found["fix_details"], tuple[Fix, ...]))

    @classmethod
    def absent(cls, nodes: Sequence[str], condition: str, *then: Fix) -> ClusterStatus:
        """Nodes are "down", "paused" or "silent"; what brings them back, if anything does, and what to do `then`."""
        code, verb = _ABSENT[condition]
        problems = tuple(Problem(code, (node,)) for node in nodes)
        return cls(problems=problems, fixes=(Fix(verb, tuple(nodes)), *then) if verb else then)


_ABSENT: Final = {
    "down": ("node_down", "start"),
    "paused": ("node_paused", "resume"),
    "silent": ("node_unreachable", ""),
}

PROBLEMS: Final = {
    "stopped": "stopped",
    "changing": "changing the nodes, {size} wanted: {waits}",
    "node_down": "{nodes} is down",
    "node_paused": "{nodes} is paused",
    "node_unreachable": "{nodes} unreachable",
    "node_learner": "{nodes} is a learner; it votes once it has caught up",
    "node_repairing": "{nodes} repairs itself from its peers",
    "network_cut": "{sides} cut off from each other",
    "network_deaf": "{nodes} cannot hear {unheard}",
    "network_slow": "{nodes} slow: {delay_ms:g} ms each way",
    "network_flaky": "{nodes} flaky",
    "states_differ": "the state of {nodes} differs from that of the others at entry {index:,}",
    "no_leader": "no {role}",
    "no_election": "after a power failure with this durability the first election needs every voter; missing: {nodes}",
    "no_successor": "writes go on while {nodes} lives; another proposer needs {needed} of {voters} voters",
    "no_proposer": "nobody can become the proposer: that needs {needed} of {voters} voters",
    "majority_repairing": "most nodes are in repair, without sound peers to repair from: restore their data",
    "quota_near": "the store holds {percent}% of its quota of {quota_bytes:,} bytes; beyond it, adding data fails",
    "quota_reached": "the store is full, at {percent}% of its quota of {quota_bytes:,} bytes: adding data fails",
    "router_paused": "the router is paused",
    "router_unreachable": "the router is unreachable",
    "worker_paused": "{nodes} is paused",
    "workers_missing": "{missing} of {expected} workers missing",
}
"""The fact `reason`, where there is one, follows after a colon."""

CHANGE_STEPS: Final = {
    "beginning": "beginning",
    "creating": "creating the first nodes",
    "starting": "{nodes} is starting, or down",
    "adding": "adding {nodes}",
    "catching_up": "{nodes} catching up",
    "removing": "removing {nodes}",
    "ending": "{nodes} ending",
    "finishing_task": "{nodes} finishing a task",
    "finishing_once": "{nodes} finishing a task that must not run twice",
    "no_leader": "no {role} answers",
    "silent": "{nodes} does not answer yet",
    "behind": "{nodes} is {entries:,} entries behind",
    "restoring": "{nodes} is being sent a checkpoint",
    "repairing": "{nodes} must be repaired first",
    "too_few_answer": "of the voters after this change, too few answer; start {nodes} first",
    "handing_over": "leadership is being handed to {nodes}",
    "leads": "{nodes} leads, and hands its leadership over first",
    "no_other_leader": "{nodes} leads, and no other voter is there to take over",
    "no_commit_yet": "nothing is committed yet since the election",
    "change_pending": "another change of the members is not committed yet",
    "outdated": "the members have changed meanwhile",
    "already_member": "{nodes} is a member already",
    "not_a_learner": "{nodes} is not a learner; it must be added as one first",
    "not_a_member": "{nodes} is not a member",
    "last_voter": "{nodes} is the last voter",
    "no_successor": "leadership cannot go to {nodes}: it must be another voter",
    "reported": "{reason}",
    "refused": "{by} refuses to {action} {nodes}",
    "failed": "{reason}",
}

FIRST: Final = {
    "make_room": "make room on the disk of {directory}; {nodes} will start without a command",
    "free_memory": "free memory on this machine, or raise its limit (cgroup, ulimit), then: ",
    "delete_keys": "delete keys; or, if there is memory for a larger quota: {command} down, then: ",
    "upgrade": "upgrade zcluster, then: ",
    "restore_accept_quorum": "put accept_quorum back in {directory}/cluster.json, then: ",
    "check_disk": "see to the disk of {directory} (is it full?), then: ",
    "restore_data": "put the data of {nodes} back in {directory}/data/{nodes}, then: ",
    "see_log": "see {command} logs {nodes}, then: ",
    "stop_if_lost": "if the data of {nodes} are lost for good: {command} down, then: ",
    "give_up_writes": "if {nodes} cannot come back, give up what only they had: ",
}


def details(items: Iterable[Problem | Fix | ChangeStep]) -> list[Facts]:
    """As JSON has them."""
    found: list[Facts] = msgspec.json.decode(msgspec.json.encode(list(items)))
    return found


def text(item: Problem | ChangeStep | Fix | ClusterStatus, command: str = "zcluster") -> str:
    """For people. `command`: how zcluster is called for this cluster, as it can be pasted.

    >>> text(Problem("node_down", ("n2",), {"reason": "SIGKILL 12s ago"}))
    'n2 is down: SIGKILL 12s ago'
    >>> text(Fix("start", ("n2",), "upgrade"), "zcluster -c blue")
    'upgrade zcluster, then: zcluster -c blue start n2'
    >>> text(ClusterStatus("blue", "degraded", (Problem("node_paused", ("n2",)),), (Fix("resume", ("n2",)),)))
    'n2 is paused. What helps: zcluster resume n2'
    """
    if isinstance(item, ClusterStatus):
        problems = "; ".join(text(problem, command) for problem in item.problems)
        helps = "; ".join(text(fix, command) for fix in item.fixes)
        return problems + (f". What helps: {helps}" if helps else "")
    if isinstance(item, Fix):
        first = _fill(FIRST[item.first], item.facts | {"command": command}) if item.first else ""
        return first + (f"{command} {shlex.join([item.verb, *item.args])}" if item.verb else "")
    template = (PROBLEMS if isinstance(item, Problem) else CHANGE_STEPS).get(item.code, "{?}")
    try:
        said = _fill(template, {"nodes": item.nodes} | item.facts)
    except (KeyError, ValueError, TypeError):  # of a newer process: what there is
        facts = [*item.nodes, *(f"{name} {fact}" for name, fact in item.facts.items())]
        return ": ".join([item.code.replace("_", " "), *filter(None, [", ".join(facts)])])
    reason = item.facts.get("reason")
    return f"{said}: {reason}" if reason and "{reason}" not in template else said


def _fill(template: str, facts: Facts) -> str:
    return template.format_map({name: _join(fact) for name, fact in facts.items()})


def _join(fact: Any) -> Any:
    """Names with spaces between, groups of them with bars."""
    if not isinstance(fact, list | tuple):
        return fact
    return " | ".join(map(_join, fact)) if fact and isinstance(fact[0], list | tuple) else " ".join(fact)


def age_text(seconds: float | None) -> str:
    """12s, 3m, 5h, 2d.

    >>> age_text(12.4), age_text(200), age_text(7300), age_text(200000)
    ('12s', '3m', '2h', '2d')
    """
    if seconds is None:
        return "-"
    for unit, size in (("d", 86_400), ("h", 3600), ("m", 60)):
        if seconds >= size:
            return f"{int(seconds // size)}{unit}"
    return f"{max(0, int(seconds))}s"
