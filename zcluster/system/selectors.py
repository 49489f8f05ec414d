"""Selectors: the words that name a cluster's processes. Pure.

    n1      leader, proposer        all         n1.w1    a worker
    n2      followers, acceptors    random      router      jobs    gateway    archiver    several, with commas between

The leader and the answering nodes are looked up only for a word that depends on them, and again for each such word, so
they may change between two words.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from zcluster import config
from zcluster.base.text import engine_words as words
from zcluster.config import ClusterSpec
from zcluster.errors import InvalidInput, NotRunning, WrongType

LEADERS = ("leader", "proposer")
FOLLOWERS = ("followers", "acceptors")


class Claim(Protocol):
    """The fields of a node's status that name the leader."""

    term: int
    leader: int | None
    role: str


def find_leader(spec: ClusterSpec, replies: Mapping[str, Claim]) -> tuple[str | None, int]:
    """Return (name, term) of the leader in the highest term for which any node knows a leader.

    Returns None if that leader is not among the responses: it is dead, paused, or does not know it leads yet.
    """
    claims = [(reply.term, reply.leader) for reply in replies.values() if reply.leader]
    if not claims:
        return None, 0
    term, replica_id = max(claims)
    name = spec.node_name(replica_id)
    itself = replies.get(name) if name is not None else None
    leads = itself is not None and itself.role == "leader" and itself.term == term
    return (name if leads else None), term


def known(nodes: Sequence[str], engine: str) -> list[str]:
    """Return the selectors to suggest: all except worker names, in the engine's own terms."""
    return [*nodes, *words.selectors(engine), "random", "all", "router"]


def resolve(
    selector: str,
    spec: ClusterSpec,
    *,
    leader: Callable[[], str],
    answering: Callable[[], Sequence[str]],
    runs: Callable[[str], bool],
    choose: Callable[[Sequence[str]], str],
    job_runners: Callable[[], Sequence[str]] = tuple,
) -> list[str]:
    """Return the names that a selector matches, in its order and without duplicates.

    Args:
        leader: returns the node that leads, or raises `NoQuorum` with the fix.
        answering: returns the nodes that are neither down nor paused.
        runs: whether the process with this name is alive.
        choose: picks the node for `random`.
        job_runners: the names of the deployed job runners that are alive.

    Raises:
        InvalidInput: The selector is not valid for this cluster.
        WrongType: The selector is not a str.
        NoQuorum: The selector needs a leader, and there is none.
        NotRunning: No such process runs.
    """
    if not isinstance(selector, str):
        raise WrongType(f'a selector must be a str, such as "n1", "leader" or "n1,n2", not {selector!r}')
    nodes = [node.name for node in spec.nodes]

    def named(part: str) -> Sequence[str]:
        if part in nodes or part == "router" or any(part in spec.worker_names(node) for node in nodes):
            return [part]
        if re.fullmatch(r"n\d+\.w\d+", part) and runs(part):  # a removed worker that is finishing its task
            return [part]
        if part == "gateway" and (spec.settings.gateway or runs(part)):
            return [part]
        if part == "archiver" and (spec.settings.archive or runs(part)):
            return [part]
        if part == "all":
            return nodes
        if part in LEADERS + FOLLOWERS:
            leads = leader()
            if part in LEADERS:
                return [leads]
            others = [name for name in answering() if name != leads]
            if not others:
                command = config.command(spec.path)
                raise NotRunning(f"only {leads} responds. Fix: {command} start, or {command} scale 3")
            return others
        if part == "random":
            alive = [node for node in nodes if runs(node)]
            if not alive:
                raise NotRunning(f"no node is running; start one: {config.command(spec.path)} start")
            return [choose(alive)]
        if part == "jobs":
            if not (runners := job_runners()):
                raise NotRunning(f"no deployed job runner is running; see: {config.command(spec.path)} jobs")
            return runners
        if part.startswith("jobs.") and part in job_runners():
            return [part]
        there = ", ".join(known(nodes, spec.settings.engine))
        raise InvalidInput(
            f"no node {part!r} in cluster {spec.name!r}; there are: {there}, and workers such as n1.w1. "
            "While they run, there are also jobs, gateway and archiver"
        )

    return list(dict.fromkeys(name for part in selector.split(",") for name in named(part.strip())))
