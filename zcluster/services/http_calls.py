"""A call from the gateway, in its replica. Only the replica has the module's classes, so it converts both ways.

    plain values --the converters of jobs--> the method --> encoded JSON, bytes, or a `CallFailed`

The annotations of services are not enforced, so a JSON argument that does not fit is passed as it came, with a warning.
An upload has no types of its own. Each of its arguments is a list of parts, texts or bytes, and must fit.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, Literal, NamedTuple

import msgspec

from zcluster.actors.connection import AS_UPLOAD
from zcluster.base.signatures import read_signature
from zcluster.errors import Unpicklable
from zcluster.jobs.packing import MARK, fill_defaults, pack_atoms
from zcluster.jobs.shell_arguments import item_converter
from zcluster.jobs.values import PLAIN, Converter, Signature
from zcluster.platform.clock import monotonic
from zcluster.services.batching import batching_of
from zcluster.services.error_log import LOGGER
from zcluster.services.results import JSON_ATOMS, jsonable

TEXT_LENGTH_MAX: Final = 1_000
JSON_BYTES_MAX: Final = 4 << 20
"""Decoded JSON can take many times its size in memory."""
WARNING_PERIOD_S: Final = 60.0
_BOOLEANS: Final[Mapping[Part, bool]] = {"on": True, "True": True, "1": True, "off": False, "False": False, "0": False}
"""Besides JSON's words. A checkbox sends "on", and the library requests sends "True"."""

Part = str | bytes
Reason = Literal["refused", "bad_input", "error", "unsendable"]


class CallFailed(Exception):
    """Describes a failed call without its exception, whose class the gateway may lack.

    Attributes:
        reason: "refused" if the method was not called, and "unsendable" if its result has no form in JSON.
    """

    def __init__(self, reason: Reason, error_type: str, text: str) -> None:
        super().__init__(reason, error_type, text)
        self.reason = reason
        self.error_type = error_type
        self.text = text

    def __str__(self) -> str:
        return self.text


class Mismatched(NamedTuple):
    """The result or first item of a call whose arguments did not all fit their annotations."""

    value: Any
    mismatch: str


def describe(error: BaseException) -> CallFailed:
    """Describe the exception of a method."""
    if isinstance(error, CallFailed):
        return CallFailed(error.reason, error.error_type, error.text)  # without its causes
    error_type = type(error).__name__
    text = ""
    with suppress(Exception):  # `__str__` is users' code
        text = str(error)[:TEXT_LENGTH_MAX].partition("\n")[0]
    if isinstance(error, TypeError | ValueError) and not isinstance(error, Unpicklable):
        return CallFailed("bad_input", error_type, text)
    return CallFailed("error", error_type, text)


def encode_result(value: Any) -> msgspec.Raw:
    """Return a result as JSON, or raise CallFailed."""
    try:
        return msgspec.Raw(msgspec.json.encode(jsonable(value)))
    except Exception as error:  # also from the value's own serializers
        raise CallFailed("unsendable", type(error).__name__, describe(error).text) from error


def sendable(value: Any) -> Any:
    """Return a result or a generator's item in a form that needs none of the module's classes, or raise CallFailed."""
    if type(value) in JSON_ATOMS:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    return encode_result(value)


class Parameters:
    """The converters for the arguments of one call of a method. Its annotations are read on first use."""

    def __init__(self, instance: object, name: str) -> None:
        self._get_method = partial(getattr, instance, name)
        self._is_batched = batching_of(getattr(type(instance), name, None)) is not None
        self._of_items = {PLAIN: PLAIN}
        self._name = f"{type(instance).__name__}.{name}"
        self._quiet_until: dict[str, float] = {}

    @cached_property
    def _signature(self) -> Signature:
        return Signature(self._get_method())

    @cached_property
    def _wrapped_signature(self) -> inspect.Signature | None:
        """That of the function inside a decorator, if there is one."""
        method = self._get_method()
        if self._is_batched or not hasattr(method, "__wrapped__"):
            return None
        with suppress(TypeError, ValueError):
            return read_signature(method)
        return None

    def may_shift(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Return whether a call can work only if a decorator adds or removes arguments."""
        if self._wrapped_signature is None or not args:
            return False
        try:
            self._wrapped_signature.bind(*args, **kwargs)
        except TypeError:
            return True
        return False

    def converter(self, parameter: int | str) -> Converter:
        converter = self._signature.converter(parameter)
        if not self._is_batched:
            return converter
        if converter not in self._of_items:
            self._of_items[converter] = item_converter(converter)
        return self._of_items[converter]

    def warn(self, event: str, detail: str) -> None:
        """Log a warning about the method, at most once in a period for each event."""
        now = monotonic()
        if now >= self._quiet_until.get(event, now):
            self._quiet_until[event] = now + WARNING_PERIOD_S
            with suppress(Exception):  # a broken handler or filter must not end the replica
                LOGGER.warning("%s() %s: %s", self._name, event, detail)

    def label(self, parameter: int | str) -> str:
        """Name the argument at this position, or with this keyword."""
        if isinstance(parameter, int):
            parameter = dict(enumerate(self._signature.positional_names)).get(parameter, parameter + 1)
        return f"the argument {parameter!r}"

    def mismatch(self, parameter: int | str, error: Exception) -> str:
        """Say in one line why an argument does not fit."""
        lines = str(error)[:TEXT_LENGTH_MAX].splitlines()
        reason = " ".join(line.strip() for line in lines if "errors.pydantic.dev" not in line)
        return f"{self.label(parameter)} does not match its annotation: {reason}"


class HttpCall:
    """Converts the arguments of one call, which are AS_JSON or AS_UPLOAD.

    Attributes:
        mismatch: why arguments were passed as they came, if any were.
        failure: for the gateway, once `fail` has been called.
    """

    mismatch = ""
    failure: CallFailed | None = None

    def __init__(self, parameters: Parameters, encoding: str) -> None:
        self._parameters = parameters
        self._encoding = encoding
        self._converted: list[int | str] = []
        self._has_sent_mismatch = False

    def arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Give each argument its annotated type. Raise CallFailed for an upload that does not fit."""
        convert: Callable[[int | str, Any], Any] = self._from_json
        if self._encoding == AS_UPLOAD:
            convert = self._from_parts
            kwargs = {name: parts for name, parts in kwargs.items() if not self._is_left_blank(name, parts)}
        if self._encoding != AS_UPLOAD and self._parameters.may_shift(args, kwargs):
            self.mismatch = "args do not match the parameters inside the method's decorator; send kwargs"
            positional = list(args)
        else:
            positional = [convert(position, value) for position, value in enumerate(args)]
        keywords = {name: convert(name, value) for name, value in kwargs.items()}
        if self.mismatch:
            self._parameters.warn("is called with unconverted JSON", self.mismatch)
        return tuple(positional), keywords

    def answer(self, value: Any) -> Any:
        """Return a result or a generator's item for the gateway, or raise CallFailed."""
        if not self.mismatch or self._has_sent_mismatch:
            return sendable(value)
        self._has_sent_mismatch = True
        return Mismatched(sendable(value), self.mismatch)

    def fail(self, error: BaseException) -> CallFailed:
        """Describe the call's exception, and what the conversion of its arguments may have to do with it."""
        failure = describe(error)
        reason, text = failure.reason, failure.text
        is_about_types = isinstance(error, AttributeError | TypeError)
        if self.mismatch:
            text += f"; {self.mismatch}"
            if is_about_types:
                reason = "bad_input"
        elif is_about_types and self._converted:
            labels = " and ".join(map(self._parameters.label, self._converted))[:TEXT_LENGTH_MAX]
            advice = f"if the method expects plain JSON in {labels}, annotate that as dict, list or str, or not at all"
            self._parameters.warn("has failed with arguments that were converted to their annotated types", advice)
            text += f"; {advice}"
        self.failure = CallFailed(reason, failure.error_type, text)
        return self.failure

    def _from_json(self, parameter: int | str, value: Any) -> Any:
        converter = self._parameters.converter(parameter)
        if converter is PLAIN or type(value) in converter.exact_types:
            return value
        try:
            converted = converter.decode(pack_atoms(value))
        except Exception as error:  # also from the checks of an annotated class
            mismatches = f"{self.mismatch}; {self._parameters.mismatch(parameter, error)}"
            self.mismatch = mismatches.removeprefix("; ")[:TEXT_LENGTH_MAX]
            return value
        if _is_json(converted):  # converting would only turn 3 into 3.0, or drop keys that a TypedDict lacks
            return value
        self._converted.append(parameter)
        return fill_defaults(converted)

    def _is_left_blank(self, name: str, parts: list[Part]) -> bool:
        """Return whether a field is empty although its annotation takes no empty text. Browsers send such fields."""
        if parts != [""]:
            return False
        try:
            self._from_parts(name, parts)
        except CallFailed:
            return True
        return False

    def _from_parts(self, parameter: int | str, parts: list[Part]) -> Any:
        converter = self._parameters.converter(parameter)
        if len(parts) == 1 and type(parts[0]) in converter.exact_types:
            return parts[0]
        mismatch = ""
        for reading in _readings(parts):
            try:
                return fill_defaults(converter.decode(pack_atoms(reading)))
            except Exception as error:
                if not mismatch or type(reading) is dict:  # the error about an object names its field
                    mismatch = self._parameters.mismatch(parameter, error)
        raise CallFailed("refused", "", mismatch)


def _is_json(value: Any) -> bool:
    """Return whether a value consists only of JSON's types."""
    if type(value) is dict:
        return _is_json([*value, *value.values()])
    if type(value) is list:
        return JSON_ATOMS.issuperset(map(type, value)) or all(map(_is_json, value))
    return type(value) in JSON_ATOMS


def _readings(parts: list[Part]) -> Iterator[Any]:
    """Yield the values for which an argument's parts may stand, in order of preference.

    >>> list(_readings(["7"]))
    ['7', b'7', 7, ['7'], [b'7'], [7]]
    """
    if len(parts) == 1:
        for (value,) in _list_readings(parts):
            yield value
    yield from _list_readings(parts)


def _list_readings(parts: list[Part]) -> Iterator[list[Any]]:
    yield parts
    with suppress(UnicodeError):
        yield [part.encode() if isinstance(part, str) else part.decode() for part in parts]
    if sum(map(len, parts)) <= JSON_BYTES_MAX:
        with suppress(msgspec.DecodeError, ValueError, OverflowError, RecursionError):
            values = [msgspec.json.decode(part) for part in parts]
            if MARK.encode() not in pack_atoms(values):  # the notes of stored jobs never come from outside
                yield values
    if all(isinstance(part, str) and part in _BOOLEANS for part in parts):
        yield [_BOOLEANS[part] for part in parts]
