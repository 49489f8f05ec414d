"""The statements that call the functions of a schema."""

from functools import cache
from typing import Final

SHOW_WARNINGS: Final = "set_config('client_min_messages', 'warning', true)"
"""A user's setting could hide the warning that a commit's wait for the standby was cancelled."""
_HAS_STANDBY: Final = (
    "current_setting('synchronous_standby_names') <> '' and current_setting('synchronous_commit') <> 'local'"
)
_TAKE_A_BATCH: Final = ("offer_batch", "write_group")
_STREAM_NAMES: Final = {"list_streams": "f.name", "read_blocks": "$1"}


def _call(schema: str, function: str, count: int) -> str:
    arguments = ", ".join(f"${number + 1}" for number in range(count))
    if function in _TAKE_A_BATCH:
        arguments = f'$1, row({arguments.removeprefix("$1, ")})::"{schema}".batch'
    return f'"{schema}".{function}({arguments}) f'


@cache
def call(schema: str, function: str, count: int) -> bytes:
    return f"select f.* from {_call(schema, function, count)} where {SHOW_WARNINGS} <> ''".encode()


@cache
def write(schema: str, function: str, count: int) -> bytes:
    """Return a statement with the columns of `session.Reply`."""
    return (
        f"select f.*, {_HAS_STANDBY}, pg_current_xact_id_if_assigned() is not null, "
        "date_part('epoch', clock_timestamp() - statement_timestamp()) "
        f"from {_call(schema, function, count)} where {SHOW_WARNINGS} <> ''"
    ).encode()


@cache
def read(schema: str, version: int, function: str, count: int, *, with_due: bool) -> bytes:
    """Return a statement with the columns of `session.State`, and then the function's.

    From version 2 on, a further parameter goes to `read_state`, and `with_due` adds the time at which a row expires.
    """
    state = f'"{schema}".state()' if version == 1 else f'"{schema}".read_state(${count + 1})'
    state = f"(select *, {_HAS_STANDBY} from {state} offset 0) s"  # `offset` computes it once, and not for each row
    if function == "state":
        return f"select * from {state}".encode()
    columns = "*"
    if with_due and function in _STREAM_NAMES:
        columns += f', "{schema}".stream_due({_STREAM_NAMES[function]})'
    elif with_due:
        function += "_due"
    return f"select {columns} from {state} left join {_call(schema, function, count)} on true".encode()


def has_no_deletion(schema: str) -> bytes:
    """Return a statement that is true if the history proves that none of some keys was deleted between two revisions.

    Its parameters are the era and the commits that the server must have kept, the revisions, the keys, and the lower
    and upper bounds of further keys.
    """
    return f"""
        select "{schema}".has_kept($1, $2) and pruned <= $3 and not exists(
            select from "{schema}".changes where revision > $3 and revision <= $4 and value is null and (
                key in (select unnest($5::bytea[]))
                or exists(select from unnest($6::bytea[], $7::bytea[]) r (low, high) where key >= low and key < high)
            )
        ) from "{schema}".upkeep""".encode()
