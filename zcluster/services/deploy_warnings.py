"""What a deploy says about the annotations of a service."""

from __future__ import annotations

import inspect
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import PurePath
from types import MethodType
from typing import Any, Final, get_origin

import msgspec.inspect as kinds

from zcluster.jobs.values import Converter
from zcluster.services.annotations import Unresolved, resolved_signature
from zcluster.services.batching import batching_of
from zcluster.services.http_calls import CHOOSE_VALIDATION
from zcluster.services.validation import Validation, Validator

_CONVERTED: Final = (
    *(kinds.DateTimeType, kinds.DateType, kinds.TimeType, kinds.TimeDeltaType, kinds.UUIDType, kinds.DecimalType),
    *(kinds.SetType, kinds.FrozenSetType, kinds.TupleType, kinds.VarTupleType, kinds.NamedTupleType),
    *(kinds.EnumType, kinds.DataclassType, kinds.StructType, kinds.RawType),
)


def annotation_warnings(cls: type, service: str, names: Iterable[str], validation: Validation | None) -> Iterator[str]:
    """Name the parameters that are converted without the option `validate`, or that `validate=True` cannot check."""
    methods = {name: _as_on_instance(cls, name) for name in names}
    if validation is Validation.ON:
        for name, method in methods.items():
            validator = Validator(method, is_batched=batching_of(method) is not None)
            for parameter, reason in validator.unenforceable().items():
                yield (
                    f"{service}.{name}() rejects every JSON value for {parameter}, because validate=True cannot "
                    f"check its annotation: {reason}"
                )
    elif validation is None:
        converted = {name: _converted_parameters(method) for name, method in methods.items()}
        places = [f"{name}({', '.join(parameters)})" for name, parameters in converted.items() if parameters]
        if places:
            yield (
                f"Through the gateway, the service {service} converts JSON to the annotated types in "
                f"{', '.join(places)}, and passes it unchecked if it does not fit. {CHOOSE_VALIDATION}"
            )


def _as_on_instance(cls: type, name: str) -> Callable[..., Any]:
    """Return a method without its parameter `self`. The result is only for reading its signature."""
    method: Callable[..., Any] = getattr(cls, name)
    if inspect.isfunction(inspect.getattr_static(cls, name, None)):
        return MethodType(method, cls)
    return method


def _converted_parameters(method: Callable[..., Any]) -> list[str]:
    names = []
    for name, parameter in resolved_signature(method).parameters.items():
        annotation = parameter.annotation
        with suppress(Exception):  # an odd annotation must not stop the deploy
            is_usable = not isinstance(annotation, Unresolved) and Converter(annotation).is_usable
            if is_usable and _is_converted(kinds.type_info(annotation), set()):
                names.append(name)
    return names


def _is_converted(kind: kinds.Type, seen: set[int]) -> bool:
    """Return whether JSON can become something else for this type. `seen` ends the search in a recursive one."""
    if id(kind) in seen:
        return False
    seen.add(id(kind))
    inner: list[kinds.Type] = []
    match kind:
        case kinds.CustomType():
            cls = get_origin(kind.cls) or kind.cls
            return hasattr(cls, "model_validate") or issubclass(cls, PurePath | Counter | OrderedDict | defaultdict)
        case kinds.Metadata():
            inner = [kind.type]
        case kinds.UnionType():
            inner = list(kind.types)
        case kinds.ListType():
            inner = [kind.item_type]
        case kinds.DictType():
            inner = [kind.key_type, kind.value_type]
        case kinds.TypedDictType():
            inner = [field.type for field in kind.fields]
    return isinstance(kind, _CONVERTED) or any(_is_converted(one, seen) for one in inner)
