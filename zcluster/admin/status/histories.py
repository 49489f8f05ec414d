"""The problems of nodes that have applied different entries, and the ways out. `node.histories` finds them."""

from zcluster.admin.status.records import Status
from zcluster.base.problems import DIVERGED, Fix, Problem, history_fixes


def explain_histories(status: Status) -> tuple[list[Problem], list[Fix]]:
    """Return the problems and their fixes. A node that has stopped for its history already has `node_down`."""
    replies = status.replies
    names = {(node.replica_id, node.reply.incarnation): node.name for node in status.nodes if node.reply is not None}
    pairs: dict[tuple[str, ...], int] = {}
    problems = []
    choices = [node.name for node in status.nodes if node.failure_code == DIVERGED]
    for name, reply in replies.items():
        if reply.diverged_at is not None:
            problems.append(Problem("history_unconfirmed", (name,), {"index": reply.diverged_at}))
            choices.append(name)
        for peer in reply.ignored_peers:
            if other := names.get((peer.replica_id, peer.incarnation)):
                pairs[tuple(sorted((name, other)))] = peer.index
    problems += [Problem("histories_differ", pair, {"index": index}) for pair, index in pairs.items()]
    if status.leader is None and (problems or choices):
        if problems:
            problems.append(Problem("no_common_history"))
        choices = sorted({*choices, *replies})
    fixes = [fix for name in choices for fix in history_fixes(name, can_wipe=status.leader is not None)]
    return problems, fixes
