"""Decoding a value again that a workflow has had before: an argument, or the result of a step or a child.

Decoding calls the checks of a class: `__post_init__`, or the validators of attrs and pydantic. A check may look at the
world, which the workflow has changed since: a file has been moved, or a date has passed. The workflow must still get
the value that it had. So if a value does not come back as it was stored, it is rebuilt from its parts:

* Each field is decoded by its annotation. A field of the wrong type is an error, as always.
* The checks are still called, because they may set further attributes, but their exceptions are only logged.
* A field with `init=False` keeps its stored value.
"""

import dataclasses
import logging
import sys
import typing
from collections import abc
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime
from types import NoneType, UnionType
from typing import Any, Final

import msgspec

from zcluster.jobs.packing import MARK, apply_notes, pack, unpacker

_split_list: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_split_map: Final = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw]).decode
_decode_plain: Final = unpacker(Any)
_COLLECTIONS: Final[dict[Any, type]] = {
    list: list,
    tuple: tuple,
    set: set,
    frozenset: frozenset,
    abc.Collection: list,
    abc.Sequence: list,
    abc.MutableSequence: list,
    abc.Set: set,
    abc.MutableSet: set,
}
_MAPPINGS: Final = (dict, abc.Mapping, abc.MutableMapping)
_TIMELESS: Final = {"FutureDate": date, "FutureDatetime": datetime}
"""The types of pydantic whose values become invalid with time, and the types of those values."""


def decode_again(annotation: Any, decode: Callable[[bytes], Any], data: bytes) -> Any:
    """Decode a value that has passed the checks of its classes before.

    Args:
        decode: the ordinary decoder of the annotation.

    Raises:
        The exception of `decode`, if the value cannot be rebuilt either.
    """
    try:
        value = decode(data)
    except Exception as error:
        try:
            value = _Builder().build(annotation, data)
        except Exception:
            raise error from None
        logging.getLogger("zcluster.jobs").warning(
            "a workflow goes on with a stored value that no longer passes the checks of its class (%s); "
            "attributes that those checks would have set are missing",
            type(error).__name__,
        )
        return value
    with suppress(Exception):
        if pack(value) != data:
            return _Builder().build(annotation, data)
    return value


class _Builder:
    """Rebuilds one value. Its methods raise any exception if the stored form does not fit the annotation."""

    def __init__(self) -> None:
        self._decoders: dict[int, tuple[Any, Callable[[Any], Any]]] = {}

    def build(self, annotation: Any, data: Any) -> Any:
        """Rebuild a value of any annotation from its MessagePack, part by part."""
        origin = typing.get_origin(annotation)
        members = typing.get_args(annotation)
        kind = origin or annotation
        if origin in (typing.Annotated, typing.Final, typing.Required, typing.NotRequired):
            return self.build(members[0], data)
        if origin in (typing.Union, UnionType):
            return self._union(annotation, data)
        if origin in _COLLECTIONS and members:
            return _COLLECTIONS[origin](self._items(origin, members, data))
        if origin in _MAPPINGS and members:
            pairs = _split_map(data).items()
            return {self.build(members[0], pack(key)): self.build(members[1], part) for key, part in pairs}
        if isinstance(kind, type):
            return self._instance(annotation, kind, data)
        for wrapped in ("__value__", "__supertype__"):  # of a `type` statement, and of a NewType
            if origin is None and hasattr(annotation, wrapped):
                return self.build(getattr(annotation, wrapped), data)
        return self._decode(annotation, data)

    def _decode(self, annotation: Any, data: Any) -> Any:
        """Decode a value in the ordinary way, with the checks of its class."""
        if id(annotation) not in self._decoders:  # an annotation need not be hashable
            self._decoders[id(annotation)] = (annotation, unpacker(annotation))
        return self._decoders[id(annotation)][1](data)

    def _union(self, annotation: Any, data: Any) -> Any:
        """Rebuild the member that fits. msgspec allows only unions in which at most one class or collection does."""
        if _decode_plain(data) is None and NoneType in typing.get_args(annotation):
            return None
        if not isinstance(_decode_plain(data), list | dict):
            with suppress(Exception):
                return self._decode(annotation, data)
        for member in typing.get_args(annotation):
            with suppress(Exception):
                return self.build(member, data)
        raise TypeError("no member of the union fits")

    def _items(self, origin: Any, members: tuple[Any, ...], data: Any) -> list[Any]:
        parts = _split_list(data)
        if origin is tuple and members[-1] is not Ellipsis:
            return [self.build(member, part) for member, part in zip(members, parts, strict=True)]
        return [self.build(members[0], part) for part in parts]

    def _instance(self, annotation: Any, kind: Any, data: Any) -> Any:
        """Rebuild an instance of the class `kind` in the way that suits its library."""
        if hasattr(kind, "model_validate"):
            return self._model(kind, data)
        if kind.__module__.partition(".")[0] in ("pydantic", "pydantic_core"):
            adapter = sys.modules["pydantic"].TypeAdapter(_TIMELESS.get(kind.__name__, annotation))
            return adapter.validate_python(_decode_plain(data))
        if dataclasses.is_dataclass(kind) or hasattr(kind, "__attrs_attrs__"):
            return self._record(annotation, kind, data)
        if issubclass(kind, msgspec.Struct):
            return self._struct(kind, data)
        if typing.is_typeddict(kind):
            hints = typing.get_type_hints(kind)
            return {name: self.build(hints[name], part) for name, part in _split_map(data).items() if name in hints}
        if issubclass(kind, tuple) and hasattr(kind, "_fields"):
            hints = typing.get_type_hints(kind)
            pairs = zip(kind._fields, _split_list(data), strict=False)
            return kind(*(self.build(hints.get(name, Any), part) for name, part in pairs))
        return self._decode(annotation, data)

    def _record(self, annotation: Any, kind: Any, data: Any) -> Any:
        """Rebuild an instance of a dataclass or of an attrs class."""
        hints = typing.get_type_hints(kind)
        variables = dict(zip(getattr(kind, "__parameters__", ()), typing.get_args(annotation), strict=False))
        stored = _split_map(data)
        instance = object.__new__(kind)
        computed = {}
        fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else kind.__attrs_attrs__
        for field in fields:
            if field.name in stored:
                value = self.build(_substituted(hints.get(field.name, Any), variables), stored[field.name])
                if not field.init:
                    computed[field.name] = value
                object.__setattr__(instance, field.name, value)
            elif field.init:
                object.__setattr__(instance, field.name, _default(field))
            else:
                with suppress(TypeError):  # a hook may set it instead
                    object.__setattr__(instance, field.name, _default(field))
        _call_hook(instance, "__post_init__")
        _call_hook(instance, "__attrs_post_init__")
        for name, value in computed.items():
            object.__setattr__(instance, name, value)
        return instance

    def _struct(self, kind: Any, data: Any) -> Any:
        config = kind.__struct_config__
        fields = msgspec.structs.fields(kind)
        names = [field.encode_name for field in fields]
        if config.tag is not None:
            names.insert(0, config.tag_field)
        stored = dict(zip(names, _split_list(data), strict=False)) if config.array_like else _split_map(data)
        if config.tag is not None and _decode_plain(stored[config.tag_field]) != config.tag:
            raise TypeError("the value has the tag of another Struct")
        values = {
            one.name: self.build(one.type, stored[one.encode_name]) for one in fields if one.encode_name in stored
        }
        return _struct_without_check(kind, values)

    def _model(self, kind: Any, data: Any) -> Any:
        """Rebuild a pydantic model as pickle would, if it does not validate."""
        with suppress(Exception):
            return self._decode(kind, data)
        stored = _split_map(data)
        notes = stored.pop(MARK, None)
        values = {}
        for name, field in kind.model_fields.items():
            key = field.serialization_alias or name
            if key in stored:
                values[name] = self.build(field.annotation, stored.pop(key))
            elif field.is_required():
                raise TypeError(f"the field {name} is missing")
            else:
                values[name] = field.get_default(call_default_factory=True)
        extra = None
        if kind.model_config.get("extra") == "allow":
            extra = {key: _decode_plain(part) for key, part in stored.items()}
        model = kind.__new__(kind)
        fields_set = {*values, *(extra or ())}
        state = {"__pydantic_fields_set__": fields_set, "__pydantic_extra__": extra, "__pydantic_private__": None}
        model.__setstate__({"__dict__": values, **state})
        _call_hook(model, "model_post_init", None)
        _check_form(model, data)
        return apply_notes(model, None if notes is None else _decode_plain(notes))


def _substituted(annotation: Any, variables: dict[Any, Any]) -> Any:
    """Replace the type variables of a generic class in the annotation of one of its fields."""
    if isinstance(annotation, typing.TypeVar):
        return variables.get(annotation, annotation)
    parameters = getattr(annotation, "__parameters__", ())
    if variables and parameters and typing.get_origin(annotation) is not None:
        return annotation[tuple(variables.get(parameter, parameter) for parameter in parameters)]
    return annotation


def _default(field: Any) -> Any:
    """Return the default of a field that was added to its class after the value was stored."""
    if isinstance(field, dataclasses.Field):
        if field.default_factory is not dataclasses.MISSING:
            return field.default_factory()
        if field.default is not dataclasses.MISSING:
            return field.default
    elif hasattr(field.default, "factory"):
        return field.default.factory()
    elif field.default is not sys.modules["attr"].NOTHING:
        return field.default
    raise TypeError(f"the field {field.name} is missing")


def _call_hook(instance: object, name: str, *args: object) -> None:
    """Call a method such as `__post_init__` if the instance has it, and ignore any exception."""
    with suppress(Exception):
        getattr(instance, name)(*args)


def _struct_without_check(kind: Any, values: dict[str, Any]) -> Any:
    """Make a Struct even if its `__post_init__` raises. msgspec has no constructor that skips this method."""
    unchecked = type(kind)(kind.__name__, (kind,), {"__post_init__": lambda _: None})
    instance = unchecked(**values)
    object.__dict__["__class__"].__set__(instance, kind)
    _call_hook(instance, "__post_init__")
    return instance


def _check_form(model: Any, data: Any) -> None:
    """Raise ValueError if a rebuilt model would be stored differently, as when a skipped validator converts a field."""
    form = _decode_plain(pack(model))
    if any(form.get(key, part) != part for key, part in _decode_plain(data).items()):
        raise ValueError("the model needs its validators")
