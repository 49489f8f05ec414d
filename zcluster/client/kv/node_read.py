"""A read from one node: `kv.get(key, node="n3")`, or `node="leader"`.

The read uses a socket of its own. It bypasses the client's session, because the session would fail over to other nodes.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import msgspec

from zcluster.base import wire
from zcluster.base.problems import ClusterStatus, text
from zcluster.base.types import SECOND
from zcluster.client.lookup import random_number, why_silent
from zcluster.client.requests import Op, timeout_ns
from zcluster.client.session import is_error, make_error, operation_error
from zcluster.config import ClusterSpec, command, load_spec
from zcluster.errors import Busy, Conflict, InvalidInput, NoQuorum, NotRunning, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.system import run_files, selectors
from zcluster.system.ask import ask, ask_status
from zcluster.system.process import living

SELECTORS: Final = (*selectors.LEADERS, *selectors.FOLLOWERS, "random", "all")


class _Claim(msgspec.Struct):
    term: int
    leader: int | None
    role: str


def read_node(known: ClusterSpec, op: Op, node: str, timeout: float) -> Any:
    """Run a read against the local state of one node, and return the result. `KV.get` lists the errors."""
    timeout_s = timeout_ns(timeout) / SECOND
    if reason := why_silent(known):
        raise NotRunning(f"{node} cannot answer. {reason}")
    spec = load_spec(known.directory)  # the node may have joined after the client was created
    if node in SELECTORS:
        began = monotonic()
        node = _select(spec, node, timeout_s / 2)  # a silent node must not use up the time of the read
        timeout_s = max(timeout_s / 2, timeout_s - (monotonic() - began))
    spec.node(node)
    question = wire.encode([wire.EVENTUAL, 0, [op]])
    running = partial(_running, spec, node)
    answers = ask(spec, running(), wire.READ, question, timeout_s=timeout_s, still=running)
    if node not in answers:
        raise Timeout(f"{node} did not answer in time; see: {command(spec.path)} status")
    kind, body = answers[node]
    content = wire.decode(body)
    if kind == wire.BUSY:
        raise Busy(f"{node} cannot answer now ({content[0]}); try again")
    if kind == wire.FAILED:
        raise make_error(*content)
    if isinstance(content, dict):
        raise make_error(content["code"], content.get("text", ""))
    if is_error(content[0]):
        raise operation_error(op, *content[0])
    return content[0]


def _select(spec: ClusterSpec, selector: str, timeout_s: float) -> str:
    """Return the one node that a selector names."""

    def answering() -> list[str]:
        return [node.name for node in spec.nodes if _condition(spec, node.name) == "up"]

    def leader() -> str:
        statuses = ask_status(spec, answering(), timeout_s=timeout_s, still=answering)
        name, _ = selectors.find_leader(spec, msgspec.convert(statuses, dict[str, _Claim]))
        if name is None:
            raise NoQuorum(f"no {spec.leader_word} right now; see: {command(spec.path)} status")
        return name

    def runs(name: str) -> bool:
        return name in answering()

    def choose(names: Sequence[str]) -> str:
        return names[random_number() % len(names)]

    names = selectors.resolve(selector, spec, leader=leader, answering=answering, runs=runs, choose=choose)
    if len(names) > 1:
        raise InvalidInput(f"{selector!r} names {', '.join(names)}, but a read asks one node; name one of them")
    return names[0]


def _condition(spec: ClusterSpec, node: str) -> str:
    identity = run_files.read_run_file(spec.path, node)
    stat = identity and living(identity)
    if not stat:
        return "down"
    return "paused" if stat.paused else "up"


def _running(spec: ClusterSpec, node: str) -> list[str]:
    """Return `[node]` if the node is up, or raise Conflict if it is down or paused."""
    condition = _condition(spec, node)
    if condition == "up":
        return [node]
    why = ClusterStatus.absent([node], condition)
    raise Conflict(f"{node} cannot answer: {text(why, command(spec.path))}").because(why)
