"""A replica that loads its store only when allowed: `python loading_node.py CLUSTER_DIRECTORY NODE [--create]`.

It applies no entry while `<cluster>/<node>.replay` exists, and sorts no key while `<node>.sort` does. It loads a
received checkpoint only after the sender has heard twice that it should go on waiting.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from zcluster.machines.kv.key_index import KeyIndex
from zcluster.node.__main__ import main
from zcluster.node.applier import Applier
from zcluster.node.snapshot_transfer import IncomingTransfer, OutgoingTransfer, PieceReply

CLUSTER = Path(sys.argv[1])
HEARD_TWICE = CLUSTER / "heard-twice"
PAUSE_S = 0.01
real_answered, real_finish = OutgoingTransfer.answered, IncomingTransfer.finish
replies: list[PieceReply] = []


def held(stage: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any) -> Any:
        if (CLUSTER / f"{sys.argv[2]}.{stage}").exists():
            time.sleep(PAUSE_S)
            return False
        return method(*arguments)

    return call


def answered(outgoing: OutgoingTransfer, reply: PieceReply, now: int) -> bool | None:
    if reply in replies:
        HEARD_TWICE.touch()
    replies.append(reply)
    return real_answered(outgoing, reply, now)


def finish(incoming: IncomingTransfer) -> Any:
    while not HEARD_TWICE.exists():
        time.sleep(PAUSE_S)
    return real_finish(incoming)


Applier.apply = held("replay", Applier.apply)  # type: ignore[method-assign]
KeyIndex.work = held("sort", KeyIndex.work)  # type: ignore[method-assign]
OutgoingTransfer.answered = answered  # type: ignore[method-assign]
IncomingTransfer.finish = finish  # type: ignore[method-assign]
sys.exit(main(sys.argv[1:]))
