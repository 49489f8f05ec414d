"""Find call cycles in the waits that processes have published. No I/O.

The waits form a graph. Its nodes are actors, calls, tasks, and futures or threads within a process:

    actor A --> call B.g --> actor B --> call A.f --> actor A

An actor waits for whatever blocks the thread that runs its methods, and each unanswered call waits for its actor. A
node is *stuck* if one of its waits has only stuck targets. Of the nodes on a cycle of stuck ones, that with the highest
rank gives way. All processes compute the same choice, so one error is enough to end a cycle.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

Graph = Mapping[str, Iterable[str]]
_LOCAL: Final = "object"


class Wait(NamedTuple):
    """`waiter` cannot go on until one of `targets` has finished. A wait for all of them is one `Wait` for each."""

    waiter: str
    targets: tuple[str, ...]


class Node(NamedTuple):
    """The description of a node, from the process that owns it.

    Attributes:
        label: names it in an error message.
        rank: 0 if it cannot give way. For a call that has not started, the time of its arrival.
    """

    label: str
    rank: int = 0


def actor_key(actor_id: str) -> str:
    return f"actor {actor_id}"


def call_key(pid: int, number: int) -> str:
    return f"call {pid} {number}"


def task_key(client: int, number: int) -> str:
    return f"task {client} {number}"


def local_key(pid: int, target: object) -> str:
    """Return the key of a future or a thread, which only its own process can wait for."""
    return f"{_LOCAL} {pid} {id(target)}"


def leading_elsewhere(waits: set[Wait]) -> set[Wait]:
    """Return the waits of one process that might never end if all other processes were stuck."""
    elsewhere = {target for wait in waits for target in wait.targets if not target.startswith(_LOCAL)}
    return _endless([*waits, *(Wait(target, (target,)) for target in elsewhere)]) & waits


def _endless(waits: Iterable[Wait]) -> set[Wait]:
    """Return the waits whose targets are all stuck."""
    endless = set(waits)
    counts = Counter(wait.waiter for wait in endless)
    by_target: dict[str, list[Wait]] = defaultdict(list)
    for wait in endless:
        for target in wait.targets:
            by_target[target].append(wait)
    free = [target for target in by_target if target not in counts]
    while free:
        for wait in by_target[free.pop()]:
            if wait in endless:
                endless.remove(wait)
                counts[wait.waiter] -= 1
                if not counts[wait.waiter]:
                    free.append(wait.waiter)
    return endless


def stuck_graph(waits: Iterable[Wait]) -> Graph:
    """Return the stuck nodes, each with the stuck nodes that it waits for."""
    graph: dict[str, list[str]] = {}
    for wait in _endless(waits):
        graph.setdefault(wait.waiter, []).extend(wait.targets)
    return graph


def _search(graph: Graph, start: str) -> dict[str, str]:
    """Return the nodes that can be reached from `start`, each with its predecessor on a shortest path."""
    predecessors: dict[str, str] = {}
    queue = deque([start])
    while queue:
        node = queue.popleft()
        for target in graph.get(node, ()):
            if target not in predecessors:
                predecessors[target] = node
                queue.append(target)
    return predecessors


def find_cycles(graph: Graph, own: Iterable[str]) -> Iterator[set[str]]:
    """Yield the groups of nodes that all wait for each other, for those groups that have one of the `own` nodes."""
    reverse: dict[str, list[str]] = defaultdict(list)
    for waiter, targets in graph.items():
        for target in targets:
            reverse[target].append(waiter)
    # The many calls of one actor all lead to it, so that searching from their targets takes only one search.
    for start in {target for node in own for target in graph.get(node, ())}:
        if cycle := _search(graph, start).keys() & _search(reverse, start).keys():
            yield cycle


def choose_victim(cycle: Iterable[str], nodes: Mapping[str, Node]) -> str | None:
    """Return the node that must give way, if any can."""
    ranked = [(nodes[key].rank, key) for key in cycle if key in nodes and nodes[key].rank]
    return max(ranked)[1] if ranked else None


def describe_cycle(graph: Graph, victim: str, nodes: Mapping[str, Node]) -> str:
    """Return the shortest way from a node back to itself, as "A, which waits for B, which waits for this call"."""
    predecessors, labels = _search(graph, victim), ["this call"]
    key = predecessors[victim]
    while key != victim:
        if key in nodes:
            labels.append(nodes[key].label)
        elif key.startswith("task "):
            labels.append("a task")
        key = predecessors[key]
    return ", which waits for ".join(reversed(labels))
