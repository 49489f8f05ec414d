"""MessagePack for users' values, with the two things that it would lose. Both are part of the stored format.

    a datetime that is not in UTC   extension 1: MARK, the ISO 8601 text with its offset, a space, the zone's name
    a pydantic model                its JSON form, with notes under the key MARK if it needs any. If that form is no
                                    map, it is {MARK: notes, _ROOT: form}

Notes are a tree that follows the model: {field name or index in `parts`: notes}. The key "" has the names of a model's
unset fields, and the notes of a datetime are the name of its zone. Values without MARK take msgspec's direct path.
"""

import dataclasses
import sys
import typing
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, tzinfo
from functools import partial
from pathlib import PurePath
from types import GenericAlias
from typing import Any, Final

import msgspec

from zcluster.host.guest import fakes
from zcluster.jobs.difference import ATOMS, is_model, model_fields, parts
from zcluster.jobs.schemas import validator_for

MARK: Final = "\0zcluster"
_MARK_BYTES: Final = MARK.encode()
_ROOT: Final = "\0root"
_ZONED: Final = 1
_BINARY: Final = (bytes, bytearray, memoryview)
_NUMPY_KINDS: Final[dict[str, type]] = {"b": bool, "i": int, "u": int, "f": float}

Notes = dict[int, Any]
"""The `id` of a model's decoded form -> its notes."""


class _Zoned:
    """Stands for a datetime, for which msgspec would call no hook."""

    def __init__(self, moment: datetime) -> None:
        self.moment = moment


# -- encoding ---------------------------------------------------------------------------------------------------------
def pack(value: object, bytes_max: int = sys.maxsize) -> bytes:
    """Encode a value as MessagePack, keeping the time zones of its datetimes, unless it exceeds `bytes_max` anyway.

    Raises:
        TypeError: The value has no stored form. Some such values raise other errors.
    """
    data = pack_atoms(value)
    if len(data) <= bytes_max and b"\xff" in data and _has_zone(value):  # 0xff is the type of MessagePack's timestamps
        builtins = msgspec.to_builtins(value, builtin_types=(*_BINARY, fakes.real_type(datetime)), enc_hook=_to_plain)
        return pack_atoms(_keep_zones(builtins))
    return data


def _to_plain(value: Any) -> object:
    """Convert a value that msgspec cannot encode, or raise TypeError."""
    if isinstance(value, str):  # a subclass, such as a rendered template, whose `__str__` may return itself
        return str.__str__(value)
    for number_type in (int, float):
        if isinstance(value, number_type):
            return number_type(value)
    numpy = sys.modules.get("numpy")
    if numpy is not None and isinstance(value, numpy.generic) and value.dtype.kind in _NUMPY_KINDS:
        return _NUMPY_KINDS[value.dtype.kind](value)
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, _Zoned):
        return msgspec.msgpack.Ext(_ZONED, f"{MARK}{value.moment.isoformat()} {_zone_name(value.moment)}".encode())
    kind = type(value)
    if fakes.real_type(kind) is not kind:
        return fakes.real_date(value)
    if not is_model(value):
        raise TypeError(f"a {type(value).__name__} cannot be stored")
    try:
        form = value.model_dump(mode="json", by_alias=True, round_trip=True)
    except ValueError:  # JSON has no form for bytes that are not text
        form = value.model_dump(by_alias=True, round_trip=True)
    notes = _notes_of(value)
    return form if not notes else {**(form if isinstance(form, dict) else {_ROOT: form}), MARK: notes}


pack_atoms: Final = msgspec.msgpack.Encoder(enc_hook=_to_plain).encode
"""Like `pack`, for a value that holds no datetime."""


def _zone_name(moment: datetime) -> str:
    """Return the name of a ZoneInfo. Other time zones, and UTC, are stored as their offset."""
    name = getattr(moment.tzinfo, "key", None)
    return name if isinstance(name, str) and name not in ("UTC", "Etc/UTC") else ""


def _has_zone(value: object) -> bool:
    """Return whether a value is or holds a datetime that is not in UTC. Pydantic models are not searched."""
    if isinstance(value, datetime):
        return bool(value.utcoffset() or _zone_name(value))
    return type(value) not in ATOMS and not is_model(value) and any(map(_has_zone, parts(value) or ()))


def _keep_zones(value: Any) -> Any:
    """Return a copy of plain data in which each datetime that is not in UTC is wrapped in a `_Zoned`."""
    if isinstance(value, dict):
        return {_keep_zones(key): _keep_zones(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return tuple(map(_keep_zones, value))
    return _Zoned(value) if _has_zone(value) else value


def _notes_of(value: Any) -> Any:
    """Return the tree of a value's time zones and unset fields, which JSON loses. It is false if there are none."""
    if type(value) in ATOMS:
        return None
    if isinstance(value, datetime):
        return _zone_name(value)
    children = _children(value)
    notes = {step: inner for step, child in children.items() if (inner := _notes_of(child))}
    if is_model(value) and (unset := sorted(children.keys() - value.model_fields_set)):
        notes[""] = unset
    return notes


def _children(value: Any) -> dict[Any, Any]:
    """Return the parts of a value: a pydantic model's by field name, and any other's by index."""
    return model_fields(value) if is_model(value) else dict(enumerate(parts(value) or ()))


# -- decoding ---------------------------------------------------------------------------------------------------------
def unpacker(annotation: Any) -> Callable[[Any], Any]:
    """Return the function that decodes the values of an annotation.

    Raises:
        TypeError: If msgspec cannot use it.
    """
    decode = msgspec.msgpack.Decoder(annotation, dec_hook=partial(_from_plain, {})).decode

    def unpack(stored: bytes | msgspec.Raw) -> Any:
        data = bytes(stored)
        if _MARK_BYTES not in data:
            return decode(data)
        notes: Notes = {}
        plain = _without_notes(_decode_zones(data), notes)
        return _convert(plain, annotation, notes)

    return unpack


def fill_defaults(decoded: Any) -> Any:
    """Give the dataclass instances in a decoded value their defaults, in place, as their `__init__` would.

    msgspec leaves those in the class, where neither `vars` nor its own encoder finds them.
    """
    pending = [decoded]
    seen: set[int] = set()  # a `__post_init__` may have made a cycle
    while pending:
        value = pending.pop()
        kind = type(value)
        if kind in ATOMS or id(value) in seen:
            continue
        seen.add(id(value))
        if kind in (list, tuple, set, frozenset, dict):
            items = value.values() if kind is dict else value
            if not ATOMS.issuperset(map(type, items)):
                pending.extend(items)
        elif dataclasses.is_dataclass(kind):
            for field in dataclasses.fields(kind):
                if field.init:
                    item = getattr(value, field.name, None)
                    pending.append(item)
                    if item is field.default and hasattr(value, "__dict__"):
                        vars(value).setdefault(field.name, item)
    return decoded


def _convert(plain: Any, annotation: Any, notes: Notes) -> Any:
    return msgspec.convert(plain, annotation, dec_hook=partial(_from_plain, notes), builtin_types=_BINARY)


def _from_extension(code: int, data: memoryview) -> object:
    payload = bytes(data)
    if code != _ZONED or not payload.startswith(_MARK_BYTES):
        return msgspec.msgpack.Ext(code, payload)
    text, _, zone = payload.removeprefix(_MARK_BYTES).decode().partition(" ")
    return fakes.real_date(_in_zone(datetime.fromisoformat(text), zone))


_decode_zones: Final = msgspec.msgpack.Decoder(ext_hook=_from_extension).decode


def _in_zone(moment: datetime, name: str) -> datetime:
    """Give a datetime its zone back. It keeps its fixed offset if this machine has no such zone, or other rules."""
    from zoneinfo import ZoneInfo

    with suppress(KeyError, ValueError, OSError):
        zone: tzinfo = ZoneInfo(name)
        for fold in (0, 1):
            if (local := moment.replace(tzinfo=zone, fold=fold)).utcoffset() == moment.utcoffset():
                return local
    return moment


def _without_notes(value: Any, notes: Notes) -> Any:
    """Move the notes out of a decoded value, in place."""
    if type(value) is list:
        value[:] = [_without_notes(item, notes) for item in value]
    elif type(value) is dict:
        own = value.pop(MARK, None)
        value.update({key: _without_notes(item, notes) for key, item in value.items()})
        if own is not None:
            value = value.get(_ROOT, value)
            notes[id(value)] = own if isinstance(value, list | dict) else None  # other objects may be shared
    return value


def _from_plain(notes: Notes, kind: Any, value: Any) -> object:
    """Convert a decoded value to a type that msgspec does not know: a kind of dict, a pydantic model or a path."""
    origin = typing.get_origin(kind) or kind
    if origin in (Counter, OrderedDict, defaultdict):
        key_type, item_type, *_ = (*typing.get_args(kind), Any, Any)
        mapping = origin()
        mapping.update(_convert(value, GenericAlias(dict, (key_type, item_type)), notes))
        return mapping
    if hasattr(kind, "model_validate"):  # not strictly, because the JSON form has strings for dates and the like
        return apply_notes(validator_for(kind, value)(value, strict=False), notes.get(id(value)))
    if isinstance(kind, type) and issubclass(kind, PurePath):
        return kind(value)
    if fakes.real_type(kind) is not kind:  # the annotation was evaluated under freezegun
        return msgspec.convert(value, fakes.real_type(kind))
    return value  # msgspec checks that it is an instance


def apply_notes(value: Any, notes: object) -> Any:
    """Apply notes, as far as they fit: the model's class may have changed since they were made."""
    if isinstance(value, datetime) and isinstance(notes, str) and value.tzinfo is not None:
        return _in_zone(value, notes)
    if not isinstance(notes, dict):
        return value
    children = _children(value)
    for step in children.keys() & notes.keys() - {""}:
        child = apply_notes(children[step], notes[step])
        if is_model(value) and step in vars(value):
            vars(value)[step] = child
        elif isinstance(value, list):
            value[step] = child
        elif isinstance(value, dict) and step >= len(value):
            value[children[step - len(value)]] = child
    if is_model(value):
        value.model_fields_set.difference_update(notes.get("", ()))
    return value
