"""Finding the SQL writes that a block of code leaves uncommitted, in whichever library the program has imported."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING

from zcluster.jobs.databases.connections import uses_django
from zcluster.jobs.databases.writes import Block, innermost_block, running_block

if TYPE_CHECKING:
    from zcluster.jobs.databases.django_writes import CommitCheck


def _uses_sqlalchemy() -> bool:
    version = getattr(sys.modules.get("sqlalchemy"), "__version__", "")
    return bool(version) and not version.startswith(("0.", "1.0", "1.1", "1.2", "1.3"))


def listen() -> None:
    """Begin to observe the libraries that are in use. A job calls this first, so that its sessions become known."""
    if uses_django():
        from zcluster.jobs.databases import django_writes

        django_writes.listen()
    if _uses_sqlalchemy():
        from zcluster.jobs.databases import sqlalchemy_writes

        sqlalchemy_writes.listen()


def commit_check() -> CommitCheck | nullcontext[None]:
    """Return a context that fails a job, batch or call if it returns without committing its writes in Django."""
    if not uses_django():
        return nullcontext()
    from zcluster.jobs.databases.django_writes import CommitCheck

    return CommitCheck()


@contextmanager
def watch_writes() -> Iterator[Block]:
    """Record the writes of the `with` block, which also count for a block that surrounds it."""
    listen()
    block = Block(running_block())
    token = innermost_block.set(block)
    try:
        if _uses_sqlalchemy():
            from zcluster.jobs.databases import sqlalchemy_writes

            before = sqlalchemy_writes.unflushed(block)
            yield block
            sqlalchemy_writes.record_unflushed(block, before)
        else:
            yield block
    finally:
        innermost_block.reset(token)
        block.has_ended = True
        block.writes = [write for write in block.writes if write.is_open()]
        if block.outer is not None:
            block.outer.writes += block.writes
