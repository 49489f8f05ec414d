"""Naming the fields in msgspec's errors, which give only a position for a NamedTuple or an array-like Struct."""

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from msgspec import inspect as types

_PATH: Final = re.compile(r"(?<=`\$)[^`]+(?=`$)")
_STEP: Final = re.compile(r"\[[^\]]*\]|.[^.\[]*")
_RECORDS: Final = (types.NamedTupleType, types.StructType, types.DataclassType, types.TypedDictType)


def with_field_names(message: str, annotation: Any) -> str:
    """Return the message of a ValidationError with a path such as `$[2][0]` changed to `$.headlines[0]`."""
    path = _PATH.search(message)
    if path is None:
        return message
    try:
        kinds = [types.type_info(annotation)]
    except Exception:  # the message is still right
        return message
    named = ""
    for step in _STEP.findall(path[0]):
        parts = [part for kind in _members(kinds) for part in _parts(kind, step)]
        labels = {label for label, _ in parts}
        named += labels.pop() if len(labels) == 1 else step  # the members of a union may disagree
        kinds = [kind for _, kind in parts]
    return message[: path.start()] + named + message[path.end() :]


def _members(kinds: Iterable[types.Type]) -> Iterator[types.Type]:
    """Yield the types, with unions and `Annotated` unwrapped."""
    for kind in kinds:
        if isinstance(kind, types.UnionType):
            yield from _members(kind.types)
        elif isinstance(kind, types.Metadata):
            yield from _members([kind.type])
        else:
            yield kind


def _parts(kind: types.Type, step: str) -> list[tuple[str, types.Type]]:
    """Return the label and the type of the part to which one step of a path leads, if this type has such a part."""
    if isinstance(kind, _RECORDS):
        steps = [f".{field.encode_name}" for field in kind.fields]
        if isinstance(kind, types.NamedTupleType) or getattr(kind, "array_like", False):
            first = int(getattr(kind, "tag", None) is not None)
            steps = [f"[{first + position}]" for position in range(len(steps))]
            return [
                (f".{field.name}", field.type) for own, field in zip(steps, kind.fields, strict=True) if own == step
            ]
        return [(step, field.type) for own, field in zip(steps, kind.fields, strict=True) if own == step]
    if isinstance(kind, types.DictType) and step == "[...]":
        return [(step, kind.value_type)]
    if isinstance(kind, types.TupleType):
        return [(step, item) for position, item in enumerate(kind.item_types) if step == f"[{position}]"]
    if isinstance(kind, types.CollectionType) and step[1:-1].isdecimal():
        return [(step, kind.item_type)]
    return []
