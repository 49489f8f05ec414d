"""Find the gateway's tokens that a restore makes valid again, although they were removed after the restored moment.

The restored tokens are compared with those of the original cluster if it runs on this machine, and otherwise with
those at the end of the archive.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from zcluster.admin.restoring.archive_writers import local_clusters
from zcluster.archive.history import Moment
from zcluster.archive.reading import Tell, silent
from zcluster.archive.replay import Located, replay_to
from zcluster.errors import Error
from zcluster.gateway.tokens import PREFIX
from zcluster.node.backup import SeedState
from zcluster.storage.backup_file import Manifest


class Revived(NamedTuple):
    """Names of restored tokens. For those in `unchecked`, it is unknown whether they were removed later."""

    removed: list[str]
    unchecked: list[str]


class LaterTokens(NamedTuple):
    """The stored tokens by key, at a later time. `is_final` is False if still later writes are known to be lost."""

    stored: dict[str, bytes]
    is_final: bool = True


def revived_tokens(
    restored: SeedState, manifest: Manifest, from_archive: Callable[[SeedState], LaterTokens] | None = None
) -> Revived:
    """Compare a state's tokens with the latest ones that can be found. A failure to find them is no error."""
    tokens = tokens_in(restored)
    if not tokens:
        return Revived([], [])
    later = _tokens_of_running(manifest.cluster_id)
    if later is None and from_archive is not None:
        with suppress(Error):
            later = from_archive(restored)
    later = later or LaterTokens(tokens, is_final=False)
    revived = Revived([], [])
    for key, value in tokens.items():
        if later.stored.get(key) != value:
            revived.removed.append(key.removeprefix(PREFIX))
        elif not later.is_final:
            revived.unchecked.append(key.removeprefix(PREFIX))
    return revived


def tokens_at_end(located: Located, scratch: Path, progress: Tell, restored: SeedState) -> LaterTokens:
    """Return the tokens at the end of the restored history, or of a later one of a cluster with the same name."""
    start = located.history
    namesakes = [one for one in located.histories if one.head.cluster == start.head.cluster and one.ranges()]
    last = max([start, *namesakes], key=lambda history: history.times()[1])
    span = last.ranges()[-1]
    is_final = not last.doubts and last.without_base() is None
    if last is start and restored.index == span.last_index:
        return LaterTokens(tokens_in(restored), is_final)
    end = located._replace(moment=Moment(located.moment.address), history=last, span=span)
    with replay_to(end, scratch, lambda line: progress(f"looking for removed tokens: {line}"), silent) as (state, _):
        return LaterTokens(tokens_in(state), is_final)


def tokens_in(state: SeedState) -> dict[str, bytes]:
    return {key: value for key, value in state.machine.kv.items() if key.startswith(PREFIX)}


def _tokens_of_running(cluster_id: str) -> LaterTokens | None:
    for cluster in local_clusters():
        if cluster.spec.cluster_id == cluster_id and cluster.running:
            with suppress(Error), cluster.connect() as client:
                return LaterTokens(client.kv.list(PREFIX, timeout=3))
    return None
