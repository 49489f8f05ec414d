"""A call from the gateway, in its replica. Only the replica has the module's classes, so it converts both ways.

    plain values --conversion--> the method --> encoded JSON, bytes, an `EncodedResponse`, or a `CallFailed`

`validation` converts the arguments, or rejects the call. With `validate=False`, JSON is passed untouched.

An upload has no types of its own. Each of its arguments is a list of parts, texts or bytes, and must always fit.
The reason why an argument does not fit may quote it. So only the caller gets that, and the log names the parameter.
"""

import codecs
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import cached_property, partial
from typing import Any, Final, Literal, NamedTuple

import msgspec

from zcluster.actors.connection import AS_UPLOAD, CallContext
from zcluster.base.media_types import codec_of, parse_content_type
from zcluster.errors import Error, Unpicklable
from zcluster.jobs.model.shell_arguments import ShellArgument, item_converter
from zcluster.jobs.packing import MARK, pack_atoms
from zcluster.jobs.values import PLAIN, Converter, Signature
from zcluster.services.annotations import find_parameter, resolved_signature
from zcluster.services.batching import batching_of
from zcluster.services.error_log import LOGGER
from zcluster.services.responses import (
    WITHOUT_BODY,
    HTTPException,
    Response,
    check_content,
    checked_headers,
    checked_status,
    detail_text,
    is_faulty_answer,
    is_json_type,
)
from zcluster.services.results import JSON_ATOMS, NoJsonForm, jsonable
from zcluster.services.upload_parts import CHARSET_FIELD, RAW_BODY, LabelledParts, is_utf8, number_readings
from zcluster.services.upload_parts import Part as Part  # noqa: PLC0414
from zcluster.services.upload_paths import has_path, is_path, may_fill_path
from zcluster.services.validation import Check, Misfit, RejectedCall, Validator, misfit_of

TEXT_LENGTH_MAX: Final = 1_000
JSON_BYTES_MAX: Final = 4 << 20
"""Decoded JSON can take many times its size in memory."""
DEPTH_MAX: Final = 64
_BYTES: Final = "application/octet-stream"
_NO_PATH: Final = "an upload cannot fill a path or an open file. To take a file's content, annotate it as bytes"
_NOT_UTF8: Final = "; it is not UTF-8. If it is text, name its charset in its Content-Type"
_BOOLEANS: Final[Mapping[Part, bool]] = {"on": True, "True": True, "1": True, "off": False, "False": False, "0": False}
"""Besides JSON's words. A checkbox sends "on", and the library requests sends "True"."""

Reason = Literal["refused", "bad_input", "error", "unsendable"]


class CallFailed(Exception):
    """Describes a failed call without its exception, whose class the gateway may lack.

    Attributes:
        reason: "refused" if the method was not called, and "unsendable" if its result has no form in JSON.
        full_type: the error's class with its module, for spans.
        status_code, headers: those of an `HTTPException`. Other errors have the status 0.
        data: its detail as JSON, unless that is text.
    """

    # These are no arguments, so that a gateway of 0.12.0 can unpickle the failure.
    full_type = ""
    status_code = 0
    headers: Mapping[str, str] = {}
    data = b""

    def __init__(self, reason: Reason, error_type: str, text: str) -> None:
        super().__init__(reason, error_type, text)
        self.reason = reason
        self.error_type = error_type
        self.text = text

    def __str__(self) -> str:
        return self.text

    def replace(self, reason: Reason, text: str) -> CallFailed:
        """Return a copy with another reason and text, and without causes."""
        copy = CallFailed(reason, self.error_type, text)
        vars(copy).update(full_type=self.full_type, status_code=self.status_code, headers=self.headers, data=self.data)
        return copy


class EncodedResponse(NamedTuple):
    """A `Response` as it is sent."""

    status_code: int
    headers: dict[str, str]
    media_type: str
    body: bytes


class Mismatched(NamedTuple):
    """A result or first item with a warning about the call's arguments. Only a replica of 0.12.0 sends one."""

    value: Any
    mismatch: str


def describe(error: BaseException) -> CallFailed:
    """Describe the exception of a method."""
    if isinstance(error, CallFailed):
        return error.replace(error.reason, error.text)
    if isinstance(error, RejectedCall):
        return CallFailed("refused", "", error.detail[:TEXT_LENGTH_MAX])
    if isinstance(error, HTTPException):
        with suppress(AttributeError, Error):  # a subclass may have left out or spoiled the attributes
            status_code = checked_status(error.status_code, 400)
            headers = checked_headers(error.headers)
            headers.pop("content-type", None)  # the body is a problem
            detail = detail_text(error.detail)
            failure = _failure("bad_input" if status_code < 500 else "error", error, detail)
            failure.status_code, failure.headers = status_code, headers
            if not isinstance(error.detail, str):
                failure.data = detail.encode()
            return failure
    text = ""
    with suppress(Exception):  # `__str__` is users' code
        text = str(error).partition("\n")[0]
    if isinstance(error, TypeError | ValueError) and not isinstance(error, Unpicklable) and not is_faulty_answer(error):
        return _failure("bad_input", error, text)
    return _failure("error", error, text)


def _failure(reason: Reason, error: BaseException, text: str) -> CallFailed:
    kind = type(error)
    failure = CallFailed(reason, kind.__name__, text[:TEXT_LENGTH_MAX])
    failure.full_type = f"{kind.__module__}.{kind.__qualname__}"
    return failure


def encode_result(value: Any) -> msgspec.Raw:
    """Return a result as JSON, or raise CallFailed."""
    try:
        return msgspec.Raw(msgspec.json.encode(jsonable(value)))
    except NoJsonForm as error:
        raise _failure("unsendable", error, str(error)) from error
    except Exception as error:  # from the value's own serializers, so its text is for the log
        raise _failure("unsendable", error, f"converting it has raised {type(error).__name__}") from error


def encode_chunk(value: Any, media_type: str, has_begun: bool = False) -> bytes:
    """Return the part of a body for a generator's item: bytes, text in the body's charset, or a line of JSON.

    Args:
        has_begun: The body has bytes already, so this part gets no byte order mark.
    """
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if not isinstance(value, str):
        if not is_json_type(media_type):
            _check_sendable(value, media_type or _BYTES)
            return b""
        value = bytes(encode_result(value)).decode() + "\n"
    try:
        encoder = codecs.getincrementalencoder(codec_of(parse_content_type(media_type).charset))()
        if has_begun:
            encoder.encode("")
        return encoder.encode(value, final=True)
    except (LookupError, UnicodeError) as error:
        raise _failure("unsendable", error, f"its text cannot be encoded for {media_type}") from error


def _check_sendable(content: Any, media_type: str) -> None:
    try:
        check_content(content, media_type)
    except Error as error:
        raise _failure("unsendable", error, str(error)) from error


def encode_response(response: Response) -> EncodedResponse:
    """Encode a response, or raise CallFailed."""
    content = response.content
    try:
        headers = checked_headers(response.headers)  # the method may have changed them
    except Error as error:
        raise _failure("unsendable", error, str(error)) from error
    media_type = headers.pop("content-type", str.__str__(response.media_type or ""))
    _check_sendable(content, media_type)
    is_empty = content is None or response.status_code in WITHOUT_BODY
    is_bytes = isinstance(content, bytes | bytearray | memoryview)
    if isinstance(content, str):
        media_type = media_type or "text/plain"
    parsed = parse_content_type(media_type)
    if parsed.media_type.startswith("text/") and not parsed.charset and not is_bytes:
        media_type += "; charset=utf-8"
    if is_empty:
        body = b""
    elif is_bytes or isinstance(content, str):
        body = encode_chunk(content, media_type)
        media_type = media_type or _BYTES
    else:
        body = bytes(encode_result(content))
        if parsed.charset:
            body = encode_chunk(body.decode(), media_type)
        media_type = media_type or "application/json"
    return EncodedResponse(int(response.status_code), headers, media_type, body)


def sendable(value: Any) -> Any:
    """Return a result or a generator's item in a form that needs none of the module's classes, or raise CallFailed."""
    if type(value) in JSON_ATOMS:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, Response):
        return encode_response(value)
    return encode_result(value)


class Parameters:
    """The converters for the arguments of one call of a method. Its annotations are read on first use."""

    def __init__(self, instance: object, name: str, validate: bool = True) -> None:
        self.validate = validate
        self._get_method = partial(getattr, instance, name)
        self._is_batched = batching_of(getattr(type(instance), name, None)) is not None
        self._of_items = {PLAIN: PLAIN}
        self._name = f"{type(instance).__name__}.{name}"

    @cached_property
    def validator(self) -> Validator:
        validator = Validator(self._get_method(), self._is_batched)
        for name, reason in validator.unenforceable().items():  # with `apps.run`, no deploy has said so
            with suppress(Exception):  # a broken handler or filter must not end the replica
                LOGGER.warning("%s() cannot check the annotation of %s: %s", self._name, name, reason)
        return validator

    @cached_property
    def _signature(self) -> Signature:
        return Signature(self._get_method())

    @cached_property
    def _declared(self) -> inspect.Signature:
        return resolved_signature(self._get_method())

    @cached_property
    def _having_paths(self) -> frozenset[str]:
        return frozenset(name for name, one in self._declared.parameters.items() if has_path(one.annotation))

    def converter(self, parameter: int | str) -> Converter:
        converter = self._signature.converter(parameter)
        if not self._is_batched:
            return converter
        if converter not in self._of_items:
            self._of_items[converter] = item_converter(converter)
        return self._of_items[converter]

    def declared(self, parameter: int | str) -> inspect.Parameter | None:
        """Return the parameter that gets the argument at this position, or with this keyword."""
        return find_parameter(self._declared, parameter)

    def may_fill_path(self, declared: inspect.Parameter | None, value: Any) -> bool:
        if declared is None or declared.name not in self._having_paths:
            return False
        return may_fill_path(declared.annotation, [value] if self._is_batched else value)

    def label(self, parameter: int | str) -> str:
        """Name the argument at this position, or with this keyword."""
        if isinstance(parameter, int):
            parameter = dict(enumerate(self._signature.positional_names)).get(parameter, parameter + 1)
        return f"the argument {parameter!r}"


class HttpCall:
    """Converts the arguments of one call, which are AS_JSON or AS_UPLOAD.

    Attributes:
        failure: for the gateway, once the call has failed.
    """

    failure: CallFailed | None = None
    _response: EncodedResponse | None = None  # the one with which a generator has begun
    _has_body_begun = False

    def __init__(self, parameters: Parameters, encoding: str, context: CallContext | None = None) -> None:
        self._context = context
        self._parameters = parameters
        self._encoding = encoding
        self._json_bytes = 0  # of the parts of an upload that have become objects or lists

    def arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments for the method, or raise RejectedCall."""
        parameters = self._parameters
        if self._encoding == AS_UPLOAD:
            if CHARSET_FIELD in kwargs and parameters.declared(CHARSET_FIELD) is None:
                kwargs = {name: parts for name, parts in kwargs.items() if name != CHARSET_FIELD}
            args = [self._labelled(RAW_BODY, parts) for parts in args]
            kwargs = {name: self._labelled(name, parts) for name, parts in kwargs.items()}
            if parameters.validate:
                return parameters.validator.arguments(args, kwargs, self._validate_parts, blank=[""])
            kwargs = {name: parts for name, parts in kwargs.items() if not self._is_left_blank(name, parts)}
            positional = tuple(self._from_parts(position, parts) for position, parts in enumerate(args))
            return positional, {name: self._from_parts(name, parts) for name, parts in kwargs.items()}
        if parameters.validate:
            return parameters.validator.arguments(args, kwargs)
        return tuple(args), dict(kwargs)

    def answer(self, value: Any) -> Any:
        """Return a result or a generator's item for the gateway, or raise CallFailed."""
        if self._response is not None and not isinstance(value, Response):
            chunk = encode_chunk(value, self._response.media_type, self._has_body_begun)
            self._has_body_begun |= bool(chunk)
            return chunk
        answer = sendable(value)
        if type(answer) is EncodedResponse:
            self._response = answer
            self._has_body_begun = bool(answer.body)
        return answer

    # -- uploads ------------------------------------------------------------------------------------------------------
    def _labelled(self, name: str, parts: list[Part]) -> list[Part]:
        context = self._context
        if context is None or context.charsets is None or name not in context.charsets:
            return parts
        return LabelledParts(parts, context.charsets[name], name in (context.files or ()))

    def _is_left_blank(self, name: str, parts: list[Part]) -> bool:
        """Return whether a field is empty although its annotation takes no empty text. Browsers send such fields."""
        if parts != [""]:
            return False
        try:
            self._from_parts(name, parts)
        except RejectedCall:
            return True
        return False

    def _from_parts(self, parameter: int | str, parts: list[Part]) -> Any:
        """Return an argument of an upload to a service that does not validate, or raise RejectedCall."""
        parameters = self._parameters
        converter = parameters.converter(parameter)

        def convert(reading: Any) -> Any:
            if type(reading) in converter.exact_types and reading is parts[0]:
                return reading
            try:
                converter.decode(pack_atoms(reading))
            except Exception as error:  # also from the checks of an annotated class
                raise misfit_of(error) from None
            return reading

        declared = parameters.declared(parameter)
        try:
            if isinstance(parts, LabelledParts):
                parts = parts.for_annotation(Any if declared is None else declared.annotation)
            return self._first_fitting(declared, parts, _readings(parts), convert)
        except Misfit as misfit:
            detail = f"{parameters.label(parameter)} does not match its annotation: {misfit}"
        raise RejectedCall(f"invalid: {declared.name if declared else ''}", detail)  # without the Misfit

    def _validate_parts(self, check: Check, declared: inspect.Parameter, parts: list[Part]) -> Any:
        if isinstance(parts, LabelledParts):
            parts = parts.for_annotation(declared.annotation)
        readings = _readings(parts, with_strings=False, with_booleans=not check.parses_text)
        return self._first_fitting(declared, parts, readings, check.convert)

    def _first_fitting(
        self,
        declared: inspect.Parameter | None,
        parts: list[Part],
        readings: Iterable[Any],
        convert: Callable[[Any], Any],
    ) -> Any:
        """Convert the first reading of an argument that fits, and that does not become a path. Or raise Misfit."""
        parameters = self._parameters
        reason = ""
        crash = None
        for reading in readings:
            json_bytes = self._json_bytes + _json_bytes(parts, reading)
            if json_bytes > JSON_BYTES_MAX:
                raise Misfit(f"the JSON in a form may have at most {JSON_BYTES_MAX:,} bytes in all")
            if _is_too_deep(reading):
                raise Misfit(f"its JSON is nested more than {DEPTH_MAX} levels deep")
            try:
                if parameters.may_fill_path(declared, reading):
                    raise Misfit(_NO_PATH)
                converted = convert(reading)
                if is_path(converted):
                    raise Misfit(_NO_PATH)
                self._json_bytes = json_bytes
                return converted
            except Misfit as misfit:
                if not reason or type(reading) is dict:  # the error about an object names its field
                    reason, crash = str(misfit), misfit.crash
        if reason != _NO_PATH and not all(map(is_utf8, parts)):
            reason += _NOT_UTF8
        raise Misfit(reason, crash)


def validate_other_call(
    parameters: Parameters, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Validate the arguments of `zcluster call`, or raise RejectedCall. Those of other callers stay as they are."""
    values = [*args, *kwargs.values()]
    if values and type(values[0]) is ShellArgument:
        return parameters.validator.arguments(args, kwargs, _read_shell_argument, ShellArgument(None, "null"))
    return tuple(args), dict(kwargs)


def _read_shell_argument(check: Check, declared: inspect.Parameter, argument: ShellArgument) -> Any:
    """Convert the argument's value, or its text if only that fits or a Decimal is wanted."""
    try:
        converted = check.convert(argument.value)
    except Misfit:
        with suppress(Misfit):
            return check.convert(argument.text)
        raise
    if isinstance(converted, Decimal):  # a float has lost digits
        return check.convert(argument.text)
    return converted


def _json_bytes(parts: list[Part], reading: Any) -> int:
    """Return the size of the parts if this reading has decoded objects or lists from them, and otherwise 0."""
    if type(reading) is list and len(reading) == len(parts) and not {dict, list} & set(map(type, reading)):
        return 0
    return sum(map(len, parts)) if type(reading) in (dict, list) else 0


def _is_too_deep(value: Any) -> bool:
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        containers = [one.values() if type(one) is dict else one for one in level if type(one) in (dict, list)]
        if not containers:
            return False
        level = [inner for container in containers for inner in container]
    return True


def _readings(parts: list[Part], *, with_strings: bool = True, with_booleans: bool = True) -> Iterator[Any]:
    """Yield the values for which an argument's parts may stand, in order of preference.

    Args:
        with_strings: also read a part as a string of JSON, which drops its quotes.
        with_booleans: also read a part as a bool, which pydantic would take for a number too.

    >>> list(_readings(["true"]))
    ['true', b'true', True, ['true'], [b'true'], [True]]
    >>> list(_readings(["07"]))
    ['07', b'07', ['07'], [b'07'], 7, [7]]
    """
    if len(parts) == 1:
        for (value,) in _list_readings(parts, with_strings, with_booleans):
            yield value
    yield from _list_readings(parts, with_strings, with_booleans)
    for numbers in number_readings(parts):
        if len(numbers) == 1:
            yield numbers[0]
        yield numbers


def _list_readings(parts: list[Part], with_strings: bool, with_booleans: bool) -> Iterator[list[Any]]:
    yield parts
    with suppress(UnicodeError):
        yield [part.encode() if isinstance(part, str) else part.decode() for part in parts]
    if sum(map(len, parts)) <= JSON_BYTES_MAX:
        with suppress(msgspec.DecodeError, ValueError, OverflowError, RecursionError):
            values = [msgspec.json.decode(part) for part in parts]
            types = set(map(type, values))
            is_wanted = (with_strings or str not in types) and (with_booleans or bool not in types)
            if is_wanted and MARK.encode() not in pack_atoms(values):  # notes of stored jobs never come from outside
                yield values
    if with_booleans and all(isinstance(part, str) and part in _BOOLEANS for part in parts):
        yield [_BOOLEANS[part] for part in parts]
