"""Decide whether a write that has changed nothing must wait for the synchronous standby.

Its caller may be repeating a write whose outcome was unknown. That write can be visible although the standby lacks it:
its wait was cancelled, its session was ended, or the primary has restarted. No row shows this, and
`pg_stat_replication` needs further rights and forgets a standby that is away. But the standby receives the log in
order, so it has every commit up to `Session.confirmed`. Rows that have not changed since then need no wait.

So such a write, as a repeated `enqueue` with an `id`, normally costs only a read. It waits only in these cases:

* The process has not waited for a commit yet, or not since the server's last restart or failover.
* A key that the write reads has been changed or deleted since the last commit for which the process has waited.
* The write reads a missing key or a prefix, and the history since that commit has over 10,000 changes or is pruned.
* The write names a lease or checks a stream, and any other write has followed that commit.
* It queues after another write of the same process that is waiting. That can be the pruning of the history, which
  follows a write within 5 s, and holds up later writes for about 6 s.

If a commit's wait for the standby is cancelled or its session is ended, the client confirms the write with a further
commit, or raises Unknown. It also confirms a write that another process has committed. As in plain SQL, a read can see
a write whose wait was ended.
"""

from typing import Final

from zcluster.adapters.postgres import statements
from zcluster.adapters.postgres.batches import Loaded, Needs
from zcluster.adapters.postgres.connection import blobs
from zcluster.adapters.postgres.requests import load, range_parameters
from zcluster.adapters.postgres.session import Session, State
from zcluster.base import wire

SEARCHED_CHANGES_MAX: Final = 10_000
"""A longer history is not searched for deletions. One wait then shortens the following searches."""


def confirm_rows(needs: Needs, state: State, rows: list[Loaded], session: Session) -> None:
    """Return once the standby has the rows that `load` has found, and lacks those that it has not found."""
    if state.has_standby and not _are_replicated(needs, state, rows, session):
        session.confirm(state)


def confirm_read(key: str, value: bytes | None, session: Session) -> bool:
    """See `BaseBackend.confirm_read`."""
    needs = Needs([(wire.OP_GET, key)])
    state, rows = load(needs, session)
    confirm_rows(needs, state, rows, session)
    return bool(rows) and value in (None, rows[0].value)


def _are_replicated(needs: Needs, state: State, rows: list[Loaded], session: Session) -> bool:
    confirmed = session.confirmed
    if confirmed is None or confirmed.era != state.era:
        return False
    if needs.leases or needs.streams:  # their rows do not name the commit that has changed them
        return False
    if any(row.touched > confirmed.commits for row in rows):
        return False
    missing = {key.encode() for key in needs.keys} - {row.key for row in rows}
    if state.revision == confirmed.revision or not (missing or needs.ranges):
        return True
    if state.revision - confirmed.revision > SEARCHED_CHANGES_MAX:
        return False
    period = state.era, state.commits, confirmed.revision, state.revision
    statement = statements.has_no_deletion(session.address.schema)
    return session.open().query(statement, [*period, blobs(list(missing)), *range_parameters(needs)]) == [(True,)]
