"""What a deploy says about the annotations of a service."""

from __future__ import annotations

import inspect
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import PurePath
from types import MethodType, NoneType, UnionType
from typing import Any, Final, Union, get_origin

import msgspec.inspect as kinds

from zcluster.jobs.schemas import required_classes
from zcluster.jobs.values import Converter
from zcluster.services.annotations import Unresolved, inner_types, is_union, resolved_signature
from zcluster.services.batching import batching_of
from zcluster.services.http_calls import CHOOSE_VALIDATION
from zcluster.services.upload_paths import has_path
from zcluster.services.validation import Validation, Validator

_CONVERTED: Final = (
    *(kinds.DateTimeType, kinds.DateType, kinds.TimeType, kinds.TimeDeltaType, kinds.UUIDType, kinds.DecimalType),
    *(kinds.SetType, kinds.FrozenSetType, kinds.TupleType, kinds.VarTupleType, kinds.NamedTupleType),
    *(kinds.EnumType, kinds.DataclassType, kinds.StructType, kinds.RawType),
)


def annotation_warnings(cls: type, service: str, names: Iterable[str], validation: Validation | None) -> Iterator[str]:
    """Name the parameters that are converted without the option `validate`, or that do not suit the gateway."""
    methods = {name: _as_on_instance(cls, name) for name in names}
    for name, method in methods.items():
        yield from (f"{service}.{name}() {warning}" for warning in _parameter_warnings(method, validation))
    if validation is None:
        converted = {name: _converted_parameters(method) for name, method in methods.items()}
        places = [f"{name}({', '.join(parameters)})" for name, parameters in converted.items() if parameters]
        if places:
            yield (
                f"Through the gateway, the service {service} converts JSON to the annotated types in "
                f"{', '.join(places)}, and passes it unchecked if it does not fit. {CHOOSE_VALIDATION}"
            )


def _parameter_warnings(method: Callable[..., Any], validation: Validation | None) -> Iterator[str]:
    validator = Validator(method, batching_of(method) is not None) if validation is Validation.ON else None
    for name, parameter in resolved_signature(method).parameters.items():
        if validator and (reason := validator.unenforceable().get(name)):
            yield f"rejects every JSON value for {name}, because validate=True cannot check its annotation: {reason}"
            continue
        with suppress(Exception):  # an odd annotation must not stop the deploy
            if has_path(parameter.annotation):
                yield f"lets a caller name any file in {name}. Check the path, or take the content as bytes"
            schema = validator and validator.checks[name].schema
            classes = required_classes(schema) if schema else _unmade_classes(parameter.annotation, [])
            if classes and not validator and not any(_parameter_warnings(method, Validation.ON)):
                yield f"expects {classes[0].__name__} in {name}, which JSON can fill only with validate=True"
            elif classes:
                yield f"expects {classes[0].__name__} in {name}, which JSON cannot fill. For HTTP, take plain values"


def _unmade_classes(annotation: Any, outer: list[Any]) -> list[type]:
    """Return the classes that an annotation needs, and that the converters of jobs cannot make from JSON."""
    if annotation in outer:
        return []
    if hasattr(annotation, "model_validate"):
        return required_classes(annotation.__pydantic_core_schema__)
    inner = [_unmade_classes(one, [*outer, annotation]) for one in inner_types(annotation) if one is not NoneType]
    if is_union(annotation) and not all(inner[1:]):  # the first is Union itself
        return []
    if isinstance(annotation, type) and annotation not in (Union, UnionType):
        with suppress(TypeError):
            kind = kinds.type_info(annotation)
            is_plain = any(issubclass(plain, annotation) for plain in (dict, list, str, int, float))
            if isinstance(kind, kinds.CustomType) and not is_plain and not _is_converted(kind, set()):
                return [annotation]
    return [cls for classes in inner for cls in classes]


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
