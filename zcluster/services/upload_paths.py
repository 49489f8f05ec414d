"""Keep the content of an upload from being taken for the name of a file on the server.

The annotation is examined before anything is converted, because a validator may already open the file. Unconverted
content is no safer than a `Path`: `open` also takes a name as text or bytes.
"""

import io
import os
import typing
from collections.abc import Sequence
from typing import IO, Any

from zcluster.services.annotations import (
    Unresolved,
    aliased_type,
    all_types,
    fields_of,
    has_aliases,
    inner_types,
    is_union,
    metadata_of,
)


def has_path(annotation: Any) -> bool:
    """Return whether an annotation has a path or an open file anywhere in it."""
    return any(map(_is_path_type, all_types(annotation)))


def _is_path_type(annotation: Any) -> bool:
    if isinstance(annotation, Unresolved):  # only its spelling is known, as in "Path" or "StrPath"
        return "Path" in annotation.source
    if typing.get_origin(annotation) is not None or not isinstance(annotation, type):
        return False
    return issubclass(annotation, os.PathLike | io.IOBase) or IO in annotation.__mro__


def may_fill_path(annotation: Any, value: Any) -> bool:
    """Return whether a part of a plain value may land where the annotation has a path. In doubt, it may.

    >>> from pathlib import Path
    >>> may_fill_path(list[Path], ["a"]), may_fill_path(list[bytes | Path], [b"a"]), may_fill_path(list[Path], [])
    (True, False, False)
    """
    if value is None or not has_path(annotation):
        return False
    inner = inner_types(annotation)
    if is_union(annotation):
        is_content = type(value) is bytes and any(map(_is_bytes, inner))
        return not is_content and any(may_fill_path(member, value) for member in inner)
    if metadata_of(annotation) or aliased_type(annotation) is not None:
        return may_fill_path(inner[0], value)
    if typing.get_origin(annotation) in (list, Sequence) and type(value) is list:
        return any(may_fill_path(inner[1], item) for item in value)
    fields = fields_of(annotation)
    if fields and type(value) is dict:
        takes_other_keys = "" in fields or has_aliases(annotation)
        return any(
            may_fill_path(fields[key], item) if key in fields else takes_other_keys for key, item in value.items()
        )
    return True


def _is_bytes(annotation: Any) -> bool:
    return annotation is bytes or (bool(metadata_of(annotation)) and inner_types(annotation)[0] is bytes)


def is_path(converted: Any) -> bool:
    """Return whether a value or one of its items is a path or an open file. A validator can make one of any type."""
    items = converted if isinstance(converted, list | tuple | set | frozenset) else [converted]
    return any(issubclass(kind, os.PathLike | io.IOBase) for kind in set(map(type, items)))
