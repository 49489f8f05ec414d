"""The fields of `status --json`, from the records of `zcluster.admin.status` and the `Attributes` of their docstrings.

An entry of `Attributes` may describe several fields, as `term, leader: as this node sees them` does. The fields that
no entry describes share a row. A field that holds a record is followed by that record's fields, unless its entry names
in **bold** an object that has its own table. If that record has no `Attributes`, the field's row just lists them.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

from msgspec import Struct

from tables.markdown import names, table
from zcluster.admin.status import records, replies
from zcluster.base.problems import Fix, Problem
from zcluster.jobs.model.info import QueueInfo
from zcluster.services.records import LastError
from zcluster.system.deployments import Declared

IMPORTED_FOR_TYPES = {"QueueInfo": QueueInfo, "LastError": LastError}
NOT_EXPANDED = {QueueInfo, Declared, Problem, Fix, replies.Change, replies.Durations, replies.RouterReply}
NOT_LISTED = {
    records.Status: {"format", "cluster"},
    replies.NodeReply: {"sent", "metrics", "log"},
    replies.JobRunner: {"sent"},
}
"""`status --json` does not print these, except `cluster`, which the page describes once for all commands."""


class Entry(NamedTuple):
    fields: list[str]
    meaning: str


def entries(record: type[Struct]) -> Iterator[Entry]:
    """Yield the `Attributes` of a record and its bases, with the names that the fields have in JSON."""
    json_names = dict(zip(record.__struct_fields__, record.__struct_encode_fields__, strict=True))
    for base in reversed(record.__mro__):
        section = inspect.cleandoc(base.__doc__ or "").partition("Attributes:\n")[2].partition("\n\n")[0]
        for fields, meaning in re.findall(r"^    (\w[\w, ]*): (.*(?:\n {8}.*)*)", section, re.MULTILINE):
            text = re.sub(r"\bNone\b", "null", " ".join(meaning.split())).removesuffix(".")
            yield Entry([json_names[field] for field in fields.split(", ")], text)


def flatten(record: type[Struct]) -> tuple[dict[str, Any], list[Entry]]:
    """Return the types of a record's JSON fields and their entries, with those of its inlined parts."""
    hints = get_type_hints(record, localns=IMPORTED_FOR_TYPES)
    hidden = NOT_LISTED.get(record, set())
    types: dict[str, Any] = {}
    described = [entry for entry in entries(record) if hidden.isdisjoint(entry.fields)]
    for field, name in zip(record.__struct_fields__, record.__struct_encode_fields__, strict=True):
        if field in getattr(record, "INLINED", ()):
            part, _ = nested(hints[field])
            part_types, part_entries = flatten(part)
            types |= part_types
            described += part_entries
        elif field not in hidden:
            types[name] = hints[field]
    return types, described


def nested(hint: Any) -> tuple[Any, str]:
    """Return the record in a type, or None, and what stands between the name of the field and those of the record."""
    if inspect.isclass(hint) and issubclass(hint, Struct) and hint not in NOT_EXPANDED:
        return hint, "."
    for argument in get_args(hint):
        record, separator = nested(argument)
        if record is not None:
            return record, "[]." if get_origin(hint) is list else separator
    return None, ""


def rows(record: type[Struct], prefix: str = "") -> Iterator[tuple[str, str]]:
    types, described = flatten(record)
    others = [name for name in types if not any(name in entry.fields for entry in described)]
    values = [name for name in others if nested(types[name])[0] is None]
    parts = [Entry([name], "") for name in others if name not in values]
    if values:
        yield names(prefix + name for name in values), ""
    for fields, meaning in described + parts:
        own = names(prefix + name for name in fields)
        inner, separator = nested(types[fields[0]])
        if any(nested(types[name])[0] is not inner for name in fields) and "**" not in meaning:
            raise ValueError(f"{record.__name__}: of {fields}, each field that holds a record needs its own entry")
        if inner is None or "**" in meaning:
            yield own, meaning
            continue
        inner_types, inner_entries = flatten(inner)
        if not inner_entries:
            listing = f"{'each ' if separator == '[].' else ''}with {names(inner_types)}"
            yield own, f"{meaning}; {listing}" if meaning else listing
            continue
        if meaning:
            yield own, meaning
        for name in fields:
            yield from rows(inner, prefix + name + separator)


def field_table(record: type[Struct]) -> str:
    return table(("field", "meaning"), rows(record))


RECORDS = (
    records.Status,
    records.NodeStatus,
    records.WorkerStatus,
    records.ActorStatus,
    replies.JobRunner,
    records.ServiceStatus,
    records.MethodStatus,
    records.ConsumerStatus,
)
TABLES = {("docs/reference/json.md", record.__name__): partial(field_table, record) for record in RECORDS}
