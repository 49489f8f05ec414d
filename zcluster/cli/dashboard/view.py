"""Turn a status and events into the page's data, and define its buttons. This module is pure."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import permutations, product
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from zcluster.admin.status.network import Network, lost_text
from zcluster.admin.status.overview import job_functions
from zcluster.admin.status.plain import Json, plain
from zcluster.admin.status.records import ActorStatus, ConsumerStatus, MethodStatus, NodeStatus, ServiceStatus, Status
from zcluster.base.problems import Fix, text
from zcluster.base.text import engine_words as words
from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.text.formatting import age_text, shorten
from zcluster.events import Event, is_of_this_boot
from zcluster.tasks.failures import headline

ACTORS_LISTED: Final = 50
ACTOR_CHARACTERS_MAX: Final = 200
_MARK: Final = "\0"
"""Stands for the zcluster command in the manual step of a fix."""
_MARKED_COMMAND: Final = re.compile(rf"(?<!`)({_MARK}[^,)]*)")
"""A command to run. One in backticks is only mentioned."""


class ClusterControls(Protocol):
    """The part of `admin.cluster.Cluster` that is needed here."""

    directory: Path

    def describe(self) -> Status: ...
    def answering(self) -> list[str]: ...
    def kill(self, selector: str) -> object: ...
    def start(self, selector: str) -> object: ...
    def pause(self, selector: str) -> object: ...
    def resume(self, selector: str) -> object: ...
    def isolate(self, selector: str) -> object: ...
    def partition(self, *sides: str) -> object: ...
    def slow(self, selector: str, ms: float) -> object: ...
    def flaky(self, selector: str, loss: float) -> object: ...
    def transfer(self, selector: str) -> object: ...
    def heal(self) -> object: ...


class Language(NamedTuple):
    """The wording that the dashboard takes from the command line.

    Attributes:
        command: The command that addresses this cluster, ready to paste.
        sentence: A function that describes an event in the terms of an engine.
    """

    command: str
    sentence: Callable[[Event, str], str]


class Action(NamedTuple):
    """A button. `do` performs it, and `arguments` are those of the equivalent zcluster command."""

    arguments: str
    do: Callable[[ClusterControls, str], object]


ACTIONS: Final[Mapping[str, Action]] = {
    "kill": Action("kill {}", lambda cluster, selector: cluster.kill(selector)),
    "start": Action("start {}", lambda cluster, selector: cluster.start(selector)),
    "pause": Action("pause {}", lambda cluster, selector: cluster.pause(selector)),
    "resume": Action("resume {}", lambda cluster, selector: cluster.resume(selector)),
    "isolate": Action("partition --isolate {}", lambda cluster, selector: cluster.isolate(selector)),
    "split": Action("partition {}", lambda cluster, selector: cluster.partition(selector)),
    "slow": Action("slow {} 100ms", lambda cluster, selector: cluster.slow(selector, 100)),
    "flaky": Action("flaky {} 10%", lambda cluster, selector: cluster.flaky(selector, 0.1)),
    "transfer": Action("transfer {}", lambda cluster, selector: cluster.transfer(selector)),
    "start_all": Action("start", lambda cluster, _: cluster.start("all")),
    "heal": Action("heal", lambda cluster, _: cluster.heal()),
}


def describe(status: Status, language: Language, cpu: Mapping[str, float | None] | None = None) -> Json:
    """Convert a status to the data that the page draws. `cpu` has each node's load, in percent of a core."""
    engine = status.engine
    actors = status.actors
    running = {}
    if status.router:
        running = {worker.name: worker.running for worker in status.router.workers}
    return {
        "cluster": status.cluster,
        "state": status.state,
        "engine": engine,
        "durability": status.durability,
        "archive": status.archive and status.archive.lag_text,
        "leader": status.leader,
        "leader_word": words.leader_word(engine),
        "term": words.term_phrase(engine, status.term),
        "nodes": [_describe_node(node, engine) | {"cpu_percent": (cpu or {}).get(node.name)} for node in status.nodes],
        "network": describe_network(status.network, [node.name for node in status.nodes]),
        "workers": [
            {"name": w.name, "node": w.node, "paused": w.paused, "running": running.get(w.name, 0)}
            for w in status.workers
        ],
        "queued": status.queued,
        "tasks_per_s": status.tasks_per_s,
        "actors": {"total": len(actors), "listed": [_describe_actor(actor) for actor in actors[:ACTORS_LISTED]]},
        "services": [_describe_service(service) for service in status.services],
        "consumers": [_escape_texts(consumer) for consumer in status.consumers],
        "job_queues": plain(status.job_queues),
        "job_functions": plain(job_functions(status.job_queues or ())),
        "job_runners": plain(status.job_runners),
        "streams": status.stream_count,
        "problems": [escape(text(problem)) for problem in status.shown_problems],
        "fix": [_describe_fix(fix, language.command) for fix in status.open_fix_details],
    }


def _escape_texts(record: ServiceStatus | MethodStatus | ConsumerStatus) -> Json:
    """Convert a record for the page, with the control characters in users' names and errors made visible."""
    return {name: escape(value) if isinstance(value, str) else value for name, value in plain(record).items()}


def _describe_service(service: ServiceStatus) -> Json:
    return _escape_texts(service) | {"methods": [_describe_method(method) for method in service.methods]}


def _describe_method(method: MethodStatus) -> Json:
    described = _escape_texts(method)
    error = method.last_error
    if error is not None:
        described["last_error"] |= {"text": escape(headline(error.text)), "traceback": escape_lines(error.traceback)}
    return described


def _describe_actor(actor: ActorStatus) -> Json:
    texts = {"label": actor.name or actor.id, "class": actor.class_name, "cause": headline(actor.cause or "")}
    return {
        **{field: escape(shorten(value, ACTOR_CHARACTERS_MAX)) for field, value in texts.items()},
        "state": actor.state,
        "worker": actor.worker,
        "pid": actor.pid,
        "rss_bytes": actor.rss_bytes,
        "restarts": f"{actor.restarts} of {actor.restarts_max}",
        "age": age_text(actor.age_seconds),
    }


def _describe_node(node: NodeStatus, engine: str) -> Json:
    """Describe a node. Its `condition` is leader, follower, paused, silent, down, or other (such as a learner)."""
    if node.down is None:
        condition = node.role
        role = words.role_word(engine, node.role)
    else:
        condition = "down"
        role = node.down.code
    if condition not in ("leader", "follower", "paused", "silent", "down"):
        condition = "other"
    return {
        "name": node.name,
        "condition": condition,
        "role": role,
        "term": words.term_phrase(engine, node.term),
        "commit_index": node.commit_index,
        "lag": node.lag,
        "memory_bytes": node.usage.rss_bytes if node.usage else None,
        "disk_bytes": node.disk_bytes,
    }


def _describe_fix(fix: Fix, command: str) -> Json:
    """Describe a fix. Its `parts` are prose and commands by turns, so that each command can be copied alone.

    If a button can apply it without a manual step, `verb` and `selector` name that button.
    """
    step = text(Fix("", (), fix.first, fix.facts), _MARK)
    parts = [part.replace(_MARK, command) for part in _MARKED_COMMAND.split(step)]
    if fix.verb:
        parts.append(text(Fix(fix.verb, fix.args), command))
    found: Json = {"parts": [escape(part) for part in parts], "verb": None, "selector": ""}
    if not fix.first and fix.verb in ("start", "resume", "heal") and not any(arg.startswith("-") for arg in fix.args):
        found |= {"verb": fix.verb, "selector": ",".join(fix.args)}
        if fix.verb == "start" and not fix.args:
            found["verb"] = "start_all"
    return found


# -- the network ------------------------------------------------------------------------------------------------------
def describe_network(network: Network, names: Sequence[str]) -> Json:
    """Describe the network's faults. With `sides`, the page draws one line instead of a cross on each link."""
    sides, deaf = find_sides(names, network.cuts)
    faults: Json = plain({"cuts": network.cuts, "slow": network.slow, "flaky": network.flaky})
    drops = [[drop.sender, drop.receiver, lost_text(drop.kinds, drop.from_index)] for drop in network.drops]
    return faults | {"drops": drops, "held": network.elections_held, "sides": sides, "deaf": deaf}


def find_sides(names: Sequence[str], cuts: Collection[Sequence[str]]) -> tuple[list[list[str]], int | None]:
    """Group the nodes into the sides of a partition, if the cut links are exactly those between such sides.

    Returns:
        The sides, or an empty list, and the index of the side that cannot hear the other if two sides are cut in one
            direction only. A node without a cut link is on no side.

    >>> find_sides(["n1", "n2", "n3"], [("n1", "n2"), ("n2", "n1"), ("n1", "n3"), ("n3", "n1")])
    ([['n1'], ['n2', 'n3']], None)
    >>> find_sides(["n1", "n2", "n3"], [("n1", "n2"), ("n1", "n3")])
    ([['n1'], ['n2', 'n3']], 1)
    >>> find_sides(["n1", "n2", "n3"], [("n1", "n2"), ("n2", "n3")])
    ([], None)
    """
    links = {(a, b) for a, b in cuts}
    sides: list[list[str]] = []
    for name in names:
        if not any(name in link for link in links):
            continue
        for side in sides:
            if not links & {(name, side[0]), (side[0], name)}:
                side.append(name)
                break
        else:
            sides.append([name])
    between: set[tuple[str, str]] = set()
    for senders, receivers in permutations(sides, 2):
        between.update(product(senders, receivers))
    if len(sides) > 1 and links == between:
        return sides, None
    if len(sides) == 2:
        for deaf in (0, 1):
            if links == set(product(sides[1 - deaf], sides[deaf])):
                return sides, deaf
    return [], None


def tell(events: Iterable[Event], engine: str, language: Language) -> list[Json]:
    """Convert events for the page, each with its time, kind, process and description."""
    return [
        {
            "time_ms": event["time_ms"],
            # A string, since it exceeds JavaScript's precision. A time from an earlier boot would sort wrongly.
            "monotonic_ns": str(event["monotonic_ns"]) if is_of_this_boot(event) else "",
            "event": event["event"],
            "who": str(event.get("process") or event.get("node") or ""),
            "text": language.sentence(event, engine),
        }
        for event in events
    ]
