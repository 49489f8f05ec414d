"""Delete the gateway's tokens from a restored state, if they were removed after its moment.

The restored tokens are compared with those of the original cluster if it runs on this machine, and otherwise with
those at the end of the archive.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from zcluster.admin.archive.history import Moment
from zcluster.admin.archive.reading import Tell, silent
from zcluster.admin.archive.replay import Located, replay_to
from zcluster.admin.restoring.archive_writers import local_clusters
from zcluster.base.wire import OP_DELETE
from zcluster.errors import Error
from zcluster.gateway.tokens import PREFIX
from zcluster.node.backup import SeedState
from zcluster.node.first_revision import JUMP
from zcluster.storage.backup_file import Manifest


class TokenNames(NamedTuple):
    """Names of tokens. For those in `unchecked`, it is unknown whether they were removed later."""

    removed: list[str]
    unchecked: list[str]


class LaterTokens(NamedTuple):
    """The stored tokens by key, at a later time. `is_final` is False if still later writes are known to be lost."""

    stored: dict[str, bytes]
    is_final: bool = True


def drop_removed_tokens(
    restored: SeedState, manifest: Manifest, from_archive: Callable[[SeedState], LaterTokens] | None = None
) -> TokenNames:
    """Delete the tokens that a later state lacks or has replaced. A failure to find that state is no error."""
    tokens = tokens_in(restored)
    names = TokenNames([], [])
    if not tokens:
        return names
    later = _tokens_of_running(manifest.cluster_id)
    if later is None and from_archive is not None:
        with suppress(Error):
            later = from_archive(restored)
    later = later or LaterTokens(tokens, is_final=False)
    for key, value in tokens.items():
        if later.stored.get(key) != value:
            restored.machine.kv.apply([[OP_DELETE, key]])
            names.removed.append(key.removeprefix(PREFIX))
        elif not later.is_final:
            names.unchecked.append(key.removeprefix(PREFIX))
    return names


def tokens_at_end(located: Located, scratch: Path, progress: Tell, restored: SeedState) -> LaterTokens:
    """Return the tokens at the end of the restored history, or of a later one of the same cluster or its successor.

    A successor has the same name, and the high revisions of a restore. A namesake that began empty proves nothing.
    """

    def looking(line: str) -> None:
        progress(f"looking for removed tokens: {line}")

    start = located.history
    namesakes = [one for one in located.histories if one.head.cluster == start.head.cluster and one.ranges()]
    later = [one for one in namesakes if one.times()[1] > start.times()[1]]
    for last in [*sorted(later, key=lambda history: -history.times()[1]), start]:
        span = last.ranges()[-1]
        is_final = not last.doubts and last.without_base() is None
        if last is start and restored.index == span.last_index:
            break
        end = located._replace(moment=Moment(located.moment.address), history=last, span=span)
        with replay_to(end, scratch, looking, silent) as (state, _):
            if last.cluster_id == start.cluster_id or state.machine.kv.revision >= JUMP:
                return LaterTokens(tokens_in(state), is_final)
    return LaterTokens(tokens_in(restored), is_final)


def tokens_in(state: SeedState) -> dict[str, bytes]:
    return {key: value for key, value in state.machine.kv.items() if key.startswith(PREFIX)}


def _tokens_of_running(cluster_id: str) -> LaterTokens | None:
    for cluster in local_clusters():
        if cluster.spec.cluster_id == cluster_id and cluster.running:
            with suppress(Error), cluster.connect() as client:
                return LaterTokens(client.kv.list(PREFIX, timeout=3))
    return None
