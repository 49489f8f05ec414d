"""Arguments from a command line, where `12345` may be a number or a string.

The command parses each argument as JSON if it can, and does not import the function. So the text travels beside the
value, and the process that has the function chooses: it takes the text if that matches the parameter's annotation and
the value does not, or if the parameter is a Decimal. A job stores the texts in its record:

    texts: [[text or None for each positional argument, ...], {keyword: text, ...}]
"""

import json
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.errors import WrongType
from zcluster.jobs.values import PLAIN, UNTYPED, Converter, decode_plain, signature_of

ANNOTATED_ATTRIBUTE: Final = "__zcluster_annotated__"
"""The attribute of a wrapper without annotations that holds the function whose annotations apply."""
_MISMATCH: Final = object()


class ShellArgument(NamedTuple):
    """An argument whose text is valid JSON, but not a JSON string. `zcluster call` wraps all its arguments."""

    value: Any
    text: str


class Call(NamedTuple):
    """The arguments of one call."""

    args: Sequence[Any]
    kwargs: Mapping[str, Any]


def choose(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
    """Replace each ShellArgument by its value, or by its text if only that matches the function's annotation."""
    signature = signature_of(getattr(function, ANNOTATED_ATTRIBUTE, function))
    return Call(
        [_choose_one(signature.converter(position), argument) for position, argument in enumerate(args)],
        {name: _choose_one(signature.converter(name), argument) for name, argument in kwargs.items()},
    )


def convert(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], is_batched: bool) -> Call:
    """Do `choose` for a method of a service, and give each value its annotated type if it fits that.

    Args:
        is_batched: the annotations are those of lists of such arguments.

    Raises:
        Exception: any error from the checks of an annotated class.
    """
    signature = signature_of(function)

    def convert_one(parameter: int | str, argument: ShellArgument) -> Any:
        converter = signature.converter(parameter)
        if is_batched:
            converter = item_converter(converter)
        value = _choose_one(converter, argument)
        try:
            return converter.decode(msgspec.msgpack.encode(value))
        except msgspec.ValidationError, OverflowError, WrongType:  # the annotations of services are not enforced
            return value

    return Call(
        [convert_one(position, argument) for position, argument in enumerate(args)],
        {name: convert_one(name, argument) for name, argument in kwargs.items()},
    )


def item_converter(of_list: Converter) -> Converter:
    """Return a converter that decodes one item of a list."""
    converter = Converter()
    converter.exact_types = frozenset()
    converter.decode = lambda data: of_list.decode(msgspec.msgpack.encode([msgspec.Raw(data)]))[0]
    return converter


def _choose_one(converter: Converter, argument: object) -> Any:
    """Return the text of a ShellArgument if only that fits or a Decimal is wanted, and else its value."""
    if type(argument) is not ShellArgument:
        return argument
    decoded = _try_decode(converter, 1 if _is_huge(argument.value) else argument.value)
    if isinstance(decoded, Decimal):  # a float has lost digits
        return argument.text
    if decoded is _MISMATCH and _try_decode(converter, argument.text) is not _MISMATCH:
        return argument.text
    return argument.value


def _try_decode(converter: Converter, value: object) -> object:
    """Return a value as its parameter would get it, or _MISMATCH if it does not match the annotation."""
    try:
        return converter.decode(msgspec.msgpack.encode(value))
    except msgspec.ValidationError, OverflowError:
        return _MISMATCH
    except Exception:  # from the checks of a class; the real decoding reports it
        return None


def _is_huge(value: object) -> bool:
    """Return whether this is an integer that MessagePack cannot hold, such as the number of a SIM card."""
    return type(value) is int and not -(2**63) <= value < 2**64


# -- in a job's record ------------------------------------------------------------------------------------------------
def split(args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Call, bytes]:
    """Return a call with the value of each ShellArgument, and the encoded texts. Those are empty if it has none."""
    if ShellArgument not in map(type, (*args, *kwargs.values())):
        return Call(args, kwargs), b""
    positional_texts = [argument.text if type(argument) is ShellArgument else None for argument in args]
    keyword_texts = {name: argument.text for name, argument in kwargs.items() if type(argument) is ShellArgument}
    call = Call(list(map(_value_of, args)), {name: _value_of(argument) for name, argument in kwargs.items()})
    return call, PLAIN.encode([positional_texts, keyword_texts], "the text of an argument")


def _value_of(argument: object) -> Any:
    if type(argument) is not ShellArgument:
        return argument
    if _is_huge(argument.value):
        return argument.text  # `resolve` parses it again
    return argument.value


def resolve(function: Callable[..., Any], arguments: bytes, texts: bytes, old_names: Sequence[str] = ()) -> bytes:
    """Return a job's encoded arguments with the texts that its function's annotations call for.

    Args:
        old_names: the parameters for which the positional arguments were meant; see `parameters`.

    Raises:
        WrongType: a parameter would get an integer of more than 64 bits.
    """
    args, kwargs = decode_plain(arguments)
    positional_texts, keyword_texts = decode_plain(texts)
    for position, text in enumerate(positional_texts):
        if text is not None:
            args[position] = ShellArgument(json.loads(text), text)
    for name, text in keyword_texts.items():
        kwargs[name] = ShellArgument(json.loads(text), text)
    signature = signature_of(function)
    for position, name in enumerate(old_names[: len(args)]):
        parameter = signature.locate(name)
        if parameter is not None and not hasattr(function, ANNOTATED_ATTRIBUTE):
            args[position] = _choose_one(signature.converter(parameter), args[position])
    return UNTYPED.encode_arguments(*choose(function, args, kwargs))
