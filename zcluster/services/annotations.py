"""The annotations of a method's parameters, and the types of which they consist."""

import dataclasses
import inspect
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import UnionType
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

import msgspec

from zcluster.base.signatures import read_signature
from zcluster.jobs.values import resolve_annotation


class Unresolved(NamedTuple):
    """Stands for an annotation that cannot be evaluated, such as a name imported only for type checkers."""

    source: str
    reason: str


def resolved_signature(method: Callable[..., Any]) -> inspect.Signature:
    """Return a signature in which each parameter's annotation is evaluated or `Unresolved`. A missing one is Any."""
    try:
        signature = read_signature(method)
    except TypeError, ValueError:  # some built-in functions have none
        signature = read_signature(lambda *args, **kwargs: None)
    parameters = [one.replace(annotation=_resolve(method, one.annotation)) for one in signature.parameters.values()]
    return signature.replace(parameters=parameters)


def _resolve(owner: Callable[..., Any], annotation: Any) -> Any:
    if annotation is inspect.Parameter.empty:
        return Any
    try:
        return resolve_annotation(owner, annotation)
    except Exception as error:  # an annotation may be any expression
        return Unresolved(str(annotation), str(error))


def find_parameter(signature: inspect.Signature, place: int | str) -> inspect.Parameter | None:
    """Return the parameter that gets the argument at this position, or with this keyword."""
    for position, parameter in enumerate(signature.parameters.values()):
        kind = parameter.kind
        if isinstance(place, int):
            is_at_place = position == place and kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
            if is_at_place or kind is parameter.VAR_POSITIONAL:
                return parameter
        else:
            is_named = parameter.name == place and kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
            if is_named or kind is parameter.VAR_KEYWORD:
                return parameter
    return None


def is_union(annotation: Any) -> bool:
    return typing.get_origin(annotation) in (typing.Union, UnionType)


def metadata_of(annotation: Any) -> tuple[Any, ...]:
    """Return what `Annotated` has added to a type."""
    if typing.get_origin(annotation) is Annotated:
        return typing.get_args(annotation)[1:]
    return ()


def aliased_type(annotation: Any) -> Any:
    """Return the type behind the name that `NewType` or a `type` statement has made, or else None."""
    if isinstance(annotation, typing.NewType):
        return annotation.__supertype__
    if type(annotation).__name__ != "TypeAliasType":  # `typing` and `typing_extensions` each have such a class
        return None
    try:
        return annotation.__value__
    except NameError as error:
        return Unresolved(str(error), str(error))


def fields_of(annotation: Any) -> dict[str, Any]:
    """Return the annotated fields of a class that JSON can fill, such as a dataclass. Other classes have none."""
    if typing.get_origin(annotation) is not None or not isinstance(annotation, type):
        return {}
    if hasattr(annotation, "model_validate"):
        return _fields_of_model(annotation)
    is_record = dataclasses.is_dataclass(annotation) or hasattr(annotation, "__attrs_attrs__")
    if not is_record and not issubclass(annotation, msgspec.Struct | tuple | dict):
        return {}
    try:
        hints = typing.get_type_hints(annotation, include_extras=True)
    except Exception as error:
        return {"": Unresolved(str(error), str(error))}
    return {name: hint for name, hint in hints.items() if typing.get_origin(hint) is not ClassVar}


def _fields_of_model(model: Any) -> dict[str, Any]:
    """Return the fields of a pydantic model. The type of its extra keys has the name ""."""
    with suppress(Exception):
        model.model_rebuild(raise_errors=False)  # until its first use, a model may have forward references
    fields = {name: field.annotation for name, field in getattr(model, "model_fields", {}).items()}
    with suppress(Exception):
        if extra := typing.get_type_hints(model).get("__pydantic_extra__"):
            fields[""] = extra
    return fields


def has_aliases(annotation: Any) -> bool:
    """Return whether JSON may fill a field of a class under another name."""
    if hasattr(annotation, "model_validate"):
        return any(field.validation_alias for field in getattr(annotation, "model_fields", {}).values())
    return not dataclasses.is_dataclass(annotation) or hasattr(annotation, "__pydantic_fields__")


def inner_types(annotation: Any) -> list[Any]:
    """Return the types directly inside an annotation: its arguments, its fields, or the one that it stands for."""
    origin = typing.get_origin(annotation)
    if origin is Literal:
        return []
    if origin is Annotated:
        return [typing.get_args(annotation)[0]]
    if origin is not None:
        return [origin, *typing.get_args(annotation)]
    if isinstance(annotation, typing.ForwardRef):
        return [Unresolved(annotation.__forward_arg__, "it is not defined")]
    if isinstance(annotation, dataclasses.InitVar):
        return [annotation.type]
    if isinstance(annotation, typing.TypeVar):
        return [annotation.__bound__, *annotation.__constraints__]
    if (aliased := aliased_type(annotation)) is not None:
        return [aliased]
    return list(fields_of(annotation).values())


def all_types(annotation: Any) -> Iterator[Any]:
    """Yield an annotation and the types inside it, at any depth. A class may contain itself."""
    pending = [annotation]
    seen: dict[int, Any] = {}  # not every annotation is hashable; the values keep the ids unique
    while pending:
        current = pending.pop()
        if id(current) not in seen:
            seen[id(current)] = current
            yield current
            pending.extend(inner_types(current))
