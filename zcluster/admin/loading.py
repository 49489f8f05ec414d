"""Wait until nodes have loaded the store. A node answers `status` before it has replayed its log and sorted its keys.

The proof is a listing, which needs both and writes nothing. The followers must serve it too, at the leader's revision:
a lock lists keys inside a log entry, and a follower that had to sort them all for it would hold up the next commit.
"""

import time
from collections.abc import Callable
from typing import Final

from zcluster import config
from zcluster.admin.access import Access
from zcluster.admin.status.records import Status
from zcluster.base import wire
from zcluster.host.platform.clock import monotonic
from zcluster.system.ask import ask

ASK_S_MIN: Final = 0.5
"""The nodes get this long to answer, even if the caller's time is used up."""
NO_OPS_MAX: Final = 3
"""Even an empty cluster may have this many entries to apply: one for each new leader during its stop and its start."""
PAUSE_S: Final = 0.02
PROBE: Final = [[wire.OP_LIST, "zcluster/no such key", None, 1], [wire.OP_INDEX]]

OnWait = Callable[[list[str]], None]


def is_empty(status: Status) -> bool:
    """Whether the status already shows that no node has anything to load."""
    replies = status.replies.values()
    last_index = max(reply.last_index for reply in replies)
    return all(reply.store_bytes == 0 and last_index - reply.last_applied <= NO_OPS_MAX for reply in replies)


def wait_loaded(access: Access, nodes: list[str], give_up: float, on_wait: OnWait = lambda nodes: None) -> list[str]:
    """Wait for `nodes` while any of them runs, until the monotonic time `give_up`. Return those that have not loaded.

    `on_wait` is called with the remaining nodes, several times a second.
    """
    loading = [] if access.spec.shares_data else nodes
    committed = None
    while loading:
        levels = dict.fromkeys(loading, wire.EVENTUAL)
        leader = access.leader_name() if committed is None else None
        if leader is not None:
            levels[leader] = wire.LINEARIZABLE
        revisions = _probe(access, levels, give_up, on_wait)
        if leader is not None:
            committed = revisions.get(leader)
        if committed is not None:
            loading = [name for name in loading if revisions.get(name, -1) < committed]
        if not loading or monotonic() >= give_up or set(loading).isdisjoint(access.answering()):
            break
        on_wait(loading)
        time.sleep(PAUSE_S)
    return loading


@wire.polling()
def _probe(access: Access, levels: dict[str, int], give_up: float, on_wait: OnWait) -> dict[str, int]:
    """Ask each node for a listing at its consistency level, and return the revisions of those that have served it."""
    still_answering = access.still_answering()

    def still() -> list[str]:
        on_wait(list(levels))
        return still_answering()

    questions = {name: wire.encode([level, 0, PROBE]) for name, level in levels.items()}
    wait_s = max(ASK_S_MIN, give_up - monotonic())
    answers = ask(access.spec, levels, wire.READ, questions, timeout_s=wait_s, still=still)
    return {name: _revision(body) for name, (kind, body) in answers.items() if kind == wire.RESULT}


def _revision(answer: bytes) -> int:
    match wire.decode(answer):
        case [_, [_, int(revision)]]:
            return revision
    return 0


def loading_warning(access: Access, nodes: list[str]) -> str:
    return (
        f"the store is not loaded yet on {' '.join(nodes)}, so calls may be slow or time out; "
        f"to wait longer: {config.command(access.directory)} up --wait 5m"
    )


def wait_loaded_or_log(access: Access, nodes: list[str], timeout: float) -> None:
    """Do `wait_loaded`, and log a warning if it gives up."""
    if loading := wait_loaded(access, nodes, monotonic() + timeout):
        import logging  # a slow import

        logging.getLogger("zcluster").warning("%s", loading_warning(access, loading))
