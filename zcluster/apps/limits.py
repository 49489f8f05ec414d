"""The warnings of a deploy about what a module's consumers declare, and the backend of its data lacks.

The rules read only declarations. A call that the backend lacks shows when it is made; see `groups.blame`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from zcluster.errors import Error, NotSupported

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.apps.consumers import Consumer

COMMIT_OPERATIONS: Final = 4
"""The most that a group adds to a batch's transaction: two comparisons, its position, and its hold on the stream."""
ADVICE: Final = "PostgreSQL has none of these limits: zcluster up --kv postgresql://…, after a move of the data"


def backend_warnings(client: Client, consumers: Sequence[Consumer]) -> list[str]:
    """Return the warnings for these consumers. If there are any, the last one names a backend without these limits."""
    if not consumers or client.systems.store.spec is not None:
        return []
    warnings = [*_of_streams(client, consumers), *_of_store(client, consumers)]
    return [*warnings, ADVICE] if warnings else []


def _of_streams(client: Client, consumers: Sequence[Consumer]) -> Iterator[str]:
    try:
        streams = client.stream_backend
    except NotSupported as error:
        yield f"No records reach {_named(consumers)}: {error}"
        return
    except Error:  # a deploy does not need the server, and `status` reports its absence
        return
    with_letters = [consumer for consumer in consumers if consumer.options.dead_letters is not None]
    if with_letters and not streams.appends_in_transactions:
        yield (
            f"The dead letters of {_named(with_letters)} cannot be replayed, "
            f"because {client.systems.streams.name} takes no appends in a transaction"
        )


def _of_store(client: Client, consumers: Sequence[Consumer]) -> Iterator[str]:
    store = client.kv.backend
    if store.operations_max() == store.settings.transaction_ops_max:  # the limit is the same as on a cluster
        return
    room = store.operations_max() - COMMIT_OPERATIONS
    too_large = [consumer for consumer in consumers if consumer.options.batch_size > room]
    if too_large:
        yield (
            f"A batch of {_named(too_large)} can have more records than the {room} operations that are sure to fit "
            f"into its transaction on {client.systems.store.name}. If it writes for each record, lower batch_size"
        )


def _named(consumers: Sequence[Consumer]) -> str:
    noun = "consumer" if len(consumers) == 1 else "consumers"
    return f"the {noun} {', '.join(sorted(consumer.name for consumer in consumers))}"
