"""Convert the JSON arguments of a call by their annotations, or reject the call.

Pydantic converts each argument, as in FastAPI. The converters of jobs take over if pydantic is not installed, or does
not know an annotation. They are stricter. An annotation that neither can enforce in full takes no argument at all.

DIFFERS from FastAPI: an unknown keyword is rejected, not dropped. Any exception of a validator rejects the call.
And null is None where the annotation allows that.
"""

import inspect
import typing
from collections import abc
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from types import GenericAlias, ModuleType, NoneType
from typing import Any, Final

import msgspec

from zcluster.jobs.packing import fill_defaults, pack_atoms
from zcluster.jobs.schemas import ITEMS_MAX, validator_for
from zcluster.jobs.values import Converter
from zcluster.services.annotations import Unresolved, aliased_type, all_types, is_union, metadata_of, resolved_signature

REASONS_MAX: Final = 10
_Parameter = inspect.Parameter
_BATCH_TYPES: Final = (list, tuple, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable)


class RejectedCall(Exception):
    """The arguments of a call do not fit. The message is for the log, so it has nothing that the caller has sent.

    Attributes:
        detail: for the caller alone.
    """

    def __init__(self, message: str, detail: str = "") -> None:
        super().__init__(message)
        self.detail = detail


class Misfit(Exception):
    """One argument does not fit. The message may quote it. `crash` shows the log where a check has failed."""

    def __init__(self, message: str, crash: BaseException | None = None) -> None:
        super().__init__(message)
        self.crash = crash


def misfit_of(error: Exception) -> Misfit:
    """Return the Misfit for an exception of a user's check. Only that of a deliberate rejection keeps its text.

    Another text may hold a secret of the service or a value of the caller, so the log gets only the traceback's lines.
    """
    if isinstance(error, TypeError | ValueError | msgspec.ValidationError):
        lines = (line.strip() for line in str(error).splitlines() if "errors.pydantic.dev" not in line)
        return Misfit(" ".join(lines))
    text = f"its check has raised {type(error).__name__}"
    return Misfit(text, Misfit(text).with_traceback(error.__traceback__))


class _Unenforceable(Exception):
    """An annotation cannot be enforced."""


class Check:
    """Converts the arguments of one parameter. This base class takes each as it is.

    Attributes:
        alias: another keyword for the parameter, if it has one.
        has_own_default: a `Field` gives its default, and not the signature.
        is_required: a call must have the argument.
        parses_text: it reads a bool from a text by itself.
    """

    alias = ""
    has_own_default = False
    parses_text = False

    def __init__(self, parameter: inspect.Parameter) -> None:
        self.is_required = parameter.default is _Parameter.empty

    def convert(self, value: Any) -> Any:
        """Return a plain value as its annotated type, or raise Misfit."""
        return value

    def own_default(self) -> Any:
        """Return the default that a `Field` gives, or raise Misfit. Only pydantic reads one."""
        raise Misfit("it has no default")


class _PydanticCheck(Check):
    """Uses a model with one field, so that a `Field` has all its effects.

    Raises:
        Exception: Pydantic does not know the annotation.
    """

    parses_text = True

    def __init__(self, parameter: inspect.Parameter, pydantic: ModuleType) -> None:
        super().__init__(parameter)
        has_field = _is_field(parameter.default)
        self._model = pydantic.create_model(
            "Argument", value=(parameter.annotation, parameter.default if has_field else pydantic.Field())
        )
        self._model.model_rebuild()  # raises if a name is still undefined
        self._error_class = pydantic.ValidationError
        field = self._model.model_fields["value"]
        self.alias = field.validation_alias or ""
        if not isinstance(self.alias, str):
            raise TypeError("the alias of a parameter must be a string")
        if has_field or self.is_required:
            self.is_required = field.is_required()
            self.has_own_default = not self.is_required

    def convert(self, value: Any) -> Any:
        return self._validate({self.alias or "value": value})

    def own_default(self) -> Any:
        return self._validate({})

    def _validate(self, fields: dict[str, Any]) -> Any:
        try:
            return validator_for(self._model, fields)(fields).value
        except self._error_class as error:
            reasons = [_pydantic_reason(one) for one in _first_errors(error)]
            raise Misfit(", ".join(reasons)) from None
        except Exception as error:  # a validator may raise anything
            raise misfit_of(error) from None


def _first_errors(error: Any) -> Any:
    """Return the first errors of a ValidationError. It gives only all at once, and they are smallest as JSON."""
    if error.error_count() > ITEMS_MAX:
        with suppress(TypeError):  # before pydantic 2.4
            text = error.json(include_url=False, include_context=False, include_input=False)
            return map(msgspec.json.decode, msgspec.json.decode(text, type=list[msgspec.Raw])[:REASONS_MAX])
    return error.errors()[:REASONS_MAX]


def _pydantic_reason(error: Mapping[str, Any]) -> str:
    place = ".".join(map(str, error["loc"][1:]))
    if place:
        return f"{place}: {error['msg']}"
    return str(error["msg"])


class _JobsCheck(Check):
    """Uses the converter of a job's argument.

    Raises:
        _Unenforceable: That converter would ignore the annotation, or a part of it.
    """

    def __init__(self, parameter: inspect.Parameter) -> None:
        super().__init__(parameter)
        self._converter = Converter(parameter.annotation)
        if not self._converter.is_usable:
            raise _Unenforceable("msgspec does not support it")
        if _is_field(parameter.default):
            raise _Unenforceable("msgspec would ignore its Field")
        for constraint in _constraints(parameter.annotation):
            if not isinstance(constraint, msgspec.Meta):
                raise _Unenforceable(f"msgspec would ignore its {type(constraint).__name__}")

    def convert(self, value: Any) -> Any:
        if type(value) in self._converter.exact_types:
            return value
        try:
            return fill_defaults(self._converter.decode(pack_atoms(value)))
        except Exception as error:  # also from the checks of an annotated class
            raise misfit_of(error) from None


class _ImpossibleCheck(Check):
    """Takes no argument. Programs can still pass one through a handle."""

    def __init__(self, parameter: inspect.Parameter, reason: str) -> None:
        super().__init__(parameter)
        self.is_required |= _is_field(parameter.default)
        self.reason = reason

    def convert(self, value: Any) -> Any:
        raise Misfit("the service cannot check that annotation; its log says why, and validate=False would pass it on")


@cache
def _pydantic() -> ModuleType | None:
    """Return pydantic, if version 2 or later is installed."""
    try:
        import pydantic.fields  # the package loads its modules only on demand
    except ImportError:
        return None
    return pydantic if hasattr(pydantic, "TypeAdapter") else None


def _is_field(default: object) -> bool:
    if default is _Parameter.empty:
        return False
    pydantic = _pydantic()
    return pydantic is not None and isinstance(default, pydantic.fields.FieldInfo)


def _constraints(annotation: Any) -> Iterator[Any]:
    """Yield the metadata of each `Annotated` in an annotation. A string is only a description."""
    for inner in all_types(annotation):
        yield from (one for one in metadata_of(inner) if not isinstance(one, str))


def _item_annotation(batch: Any) -> Any:
    """Return the annotation of one call's argument, given that of a batched method's list."""
    if batch is Any or batch in _BATCH_TYPES:
        return Any
    if (aliased := aliased_type(batch)) is not None:
        return _item_annotation(aliased)
    arguments = [one for one in typing.get_args(batch) if one is not NoneType and one is not Ellipsis]
    if is_union(batch) and len(arguments) == 1:
        return _item_annotation(arguments[0])
    if typing.get_origin(batch) in _BATCH_TYPES and len(arguments) <= 1:
        return arguments[0] if arguments else Any
    raise _Unenforceable("a batched method's parameter must be annotated as list[ITEM]")


def _choose_check(parameter: inspect.Parameter, is_batched: bool) -> Check:
    """Return the check of a parameter, or raise _Unenforceable."""
    annotation = parameter.annotation
    if isinstance(annotation, Unresolved):
        raise _Unenforceable(annotation.reason)
    if is_batched:
        annotation = _item_annotation(annotation)
    if typing.get_origin(annotation) is abc.Iterable:  # pydantic would check the items only while the method runs
        annotation = GenericAlias(list, typing.get_args(annotation))
    if any(one is abc.Iterable for one in all_types(annotation)):
        raise _Unenforceable("the items of an inner Iterable would be checked too late; annotate it as list")
    parameter = parameter.replace(annotation=annotation)
    if annotation is Any and not _is_field(parameter.default):
        return Check(parameter)
    pydantic = _pydantic()
    if pydantic is None:
        obstacle = "pydantic 2 is not installed"
    elif any(isinstance(constraint, msgspec.Meta) for constraint in _constraints(annotation)):
        obstacle = "pydantic would ignore its Meta"
    else:
        try:
            return _PydanticCheck(parameter, pydantic)
        except Exception as error:
            obstacle = "pydantic says: " + str(error).partition("\n")[0].partition(". ")[0]
    try:
        return _JobsCheck(parameter)
    except _Unenforceable as error:
        raise _Unenforceable(f"{error}, and {obstacle}") from None


Reader = Callable[[Check, inspect.Parameter, Any], Any]
"""Converts one argument from the form in which it has travelled, or raises Misfit."""


def read_json(check: Check, parameter: inspect.Parameter, value: Any) -> Any:
    return check.convert(value)


class Validator:
    """The checks of one method."""

    def __init__(self, method: Callable[..., Any], is_batched: bool) -> None:
        self._signature = resolved_signature(method)
        self.checks: dict[str, Check] = {}
        for name, parameter in self._signature.parameters.items():
            try:
                self.checks[name] = _choose_check(parameter, is_batched)
            except _Unenforceable as error:
                self.checks[name] = _ImpossibleCheck(parameter, str(error))
        self._aliases = {check.alias: name for name, check in self.checks.items() if check.alias}
        kinds = {parameter.kind for parameter in self._signature.parameters.values()}
        self._needs_positions = bool(kinds & {_Parameter.POSITIONAL_ONLY, _Parameter.VAR_POSITIONAL})
        self._checked_places = {
            name
            for name, parameter in self._signature.parameters.items()
            if parameter.kind is _Parameter.POSITIONAL_OR_KEYWORD
            and isinstance(self.checks[name], _PydanticCheck | _JobsCheck)
        }

    def unenforceable(self) -> dict[str, str]:
        """Return the parameters that take no argument, each with the reason."""
        return {name: check.reason for name, check in self.checks.items() if isinstance(check, _ImpossibleCheck)}

    def arguments(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], read: Reader = read_json, blank: Any = None
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the converted arguments of a call.

        They are positional if the call has such an argument, because a decorator may look only at those. Defaults then
        fill the checked places, so that a decorator that inserts an argument cannot shift others past their checks.

        Args:
            blank: an argument with this value counts as left out, unless it fits.

        Raises:
            RejectedCall: An argument does not fit, is missing or is unknown.
        """
        bound = self._bind(args, kwargs)
        values: dict[str, Any] = {}
        faults: dict[str, str] = {}
        crash = None
        for name, parameter in self._signature.parameters.items():
            try:
                values.update(self._value(parameter, bound.arguments, read, blank))
            except Misfit as misfit:
                faults[name] = f"the argument {self.checks[name].alias or name!r} {misfit}"
                crash = crash or misfit.crash
        if faults:
            raise RejectedCall(f"invalid or missing: {', '.join(faults)}", "; ".join(faults.values())) from crash
        if args or self._needs_positions:
            bound.arguments = values
            if self._needs_positions or not self._checked_places <= values.keys():
                bound.apply_defaults()
            return bound.args, bound.kwargs
        keywords: dict[str, Any] = {}
        for name, value in values.items():
            is_rest = self._signature.parameters[name].kind is _Parameter.VAR_KEYWORD
            keywords.update(value if is_rest else {name: value})
        return (), keywords

    def _bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        named = {self._aliases.get(keyword, keyword): value for keyword, value in kwargs.items()}
        reason = "an argument is given under both its name and its alias"
        if len(named) == len(kwargs):
            try:
                return self._signature.bind_partial(*args, **named)
            except TypeError as error:
                reason = str(error)
        raise RejectedCall("the method does not take these arguments", reason)

    def _value(
        self, parameter: inspect.Parameter, given: Mapping[str, Any], read: Reader, blank: Any
    ) -> dict[str, Any]:
        """Return the parameter's name with its value, or nothing if the signature has its default. Raise Misfit."""
        name = parameter.name
        check = self.checks[name]
        try:
            if parameter.kind is _Parameter.VAR_POSITIONAL:
                return {name: tuple(read(check, parameter, value) for value in given.get(name, ()))}
            if parameter.kind is _Parameter.VAR_KEYWORD:
                return {name: {key: read(check, parameter, value) for key, value in given.get(name, {}).items()}}
            if name in given and (check.is_required or given[name] != blank):
                return {name: read(check, parameter, given[name])}
            if name in given:
                with suppress(Misfit):
                    return {name: read(check, parameter, given[name])}
            if check.has_own_default:
                return {name: check.own_default()}
        except Misfit as misfit:
            raise Misfit(f"does not match its annotation: {misfit}", misfit.crash) from None
        if check.is_required:
            raise Misfit("is missing")
        return {}
