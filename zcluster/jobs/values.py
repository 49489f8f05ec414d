"""Arguments and results as MessagePack, converted back by the function's annotations.

    arguments: [[positional, ...], {keyword: value, ...}]

Unlike a pickle, this format survives changes of the code, and any program can display it. Every value is decoded once
when it is encoded. An argument that comes back different is refused.

* A union may have only one dataclass or model, unless its members are tagged `msgspec.Struct`s.
* A datetime keeps its `ZoneInfo`, or the offset of any other time zone. A pydantic model keeps which fields were set.
* Without an annotation, a job's result is simplified, with a warning. A tuple comes back as a list and a `UUID` as a
  string. NumPy's numbers and subclasses of `str`, `int` and `float` come back plain, and a `defaultdict` loses its
  factory. A result of any other type fails the job without a retry.
* A step's result comes back as it was, from a pickle if necessary.
* A program that has not imported the function gets results as plain data.
"""

import inspect
import sys
import typing
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from types import SimpleNamespace, UnionType
from typing import Any, Final
from weakref import WeakKeyDictionary

import msgspec

from zcluster.base.signatures import read_signature
from zcluster.errors import WrongType
from zcluster.jobs.difference import ATOMS, difference
from zcluster.jobs.packing import fill_defaults, pack, unpacker
from zcluster.jobs.packing import pack_atoms as _encode

SHAPES_MAX: Final = 256
DEPTH_MAX: Final = 100
"""The levels of lists, dicts and objects in one value. Comparing and displaying a value recurse through them."""
_ERRORS: Final = (msgspec.MsgspecError, TypeError, ValueError, OverflowError, RecursionError, NameError)
_ADVICE: Final = (
    "Use None, bool, int, float, str, bytes, lists and dicts, or annotate its type: a tuple, set, dataclass, enum, "
    "date, UUID, Decimal, Path, or a model of attrs, msgspec or pydantic"
)
_TOO_DEEP: Final = f"it is nested more than {DEPTH_MAX} levels deep"
_Parameter = inspect.Parameter
_split: Final = msgspec.msgpack.Decoder(tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]).decode
decode_plain: Final = unpacker(Any)
NO_ARGUMENTS: Final = _encode(((), {}))
NONE: Final = _encode(None)


class Converter:
    """Encodes and decodes the values of one annotation. One that msgspec does not support counts as Any.

    Args:
        advice: for the error about a value whose type is lost.

    Attributes:
        exact_types: the types whose values all come back unchanged, and so need no check.
        is_plain: the annotation has no class whose code decoding could call.
        is_usable: msgspec supports the annotation.
    """

    is_usable = True

    def __init__(self, annotation: Any = Any, advice: str = _ADVICE) -> None:
        self._advice = advice
        members = typing.get_args(annotation) if typing.get_origin(annotation) in (typing.Union, UnionType) else ()
        self.exact_types = (
            ATOMS if annotation is Any else ATOMS.intersection(filter(inspect.isclass, members or (annotation,)))
        )
        self.is_plain = annotation is Any or len(self.exact_types) == len(members or (annotation,))
        self._annotation = annotation
        try:
            self.decode = unpacker(annotation)
        except _ERRORS as error:
            self.decode, self._advice = decode_plain, _unusable(error)
            self.is_plain = True
            self.is_usable = False

    def decode_again(self, data: bytes | msgspec.Raw) -> Any:
        """Decode a value that a workflow has had before, even if the checks of its class no longer pass."""
        if self.is_plain:
            return self.decode(data)
        from zcluster.jobs import restoring

        return restoring.decode_again(self._annotation, self.decode, bytes(data))

    def explain(self, error: msgspec.ValidationError) -> str:
        """Return the message of an error of `decode`, with the names of fields for their positions."""
        from zcluster.jobs.field_names import with_field_names

        return with_field_names(str(error), self._annotation)

    def encode(self, value: object, what: str, bytes_max: int = sys.maxsize) -> bytes:
        """Encode a value, and check that it would come back unchanged.

        Args:
            bytes_max: the caller refuses a larger value, so that one is spared the checks, which take far longer.

        Raises:
            WrongType: The value cannot be stored. The message calls it `what`.
        """
        data, change = self.encode_loosely(value, what, bytes_max)
        if change:
            raise WrongType(f"{what} would come back different: {change}")
        return data

    def encode_loosely(self, value: object, what: str, bytes_max: int = sys.maxsize) -> tuple[bytes, str]:
        """Like `encode`, for the result of work that is done. Also return how it would change, or an empty string."""
        try:
            if type(value) in self.exact_types:
                return _encode(value), ""
            data = pack(value, bytes_max)
            if len(data) > bytes_max:
                return data, ""
            _check_shape(data)
            change = difference(value, self.decode(data), self._advice)
        except RecursionError:
            raise WrongType(f"{what} cannot be stored: {_TOO_DEEP}, or contains itself") from None
        except WrongType as error:
            raise WrongType(f"{what} cannot be stored: {error}") from None
        except msgspec.ValidationError as error:
            raise WrongType(f"{what} does not match its annotation: {self.explain(error)}") from None
        except _ERRORS as error:
            raise WrongType(f"{what} cannot be stored: {error}. {self._advice}") from None
        except Exception as error:  # from the value's own validators, serializers or `__eq__`
            raise WrongType(f"{what} cannot be stored: converting it has raised {error!r}") from error
        return data, change


PLAIN: Final = Converter()


def _unusable(error: Exception) -> str:
    """Return the advice for values whose annotation is ignored."""
    return f"Its annotation cannot be used ({error}); change that, or pass plain values"


def _check_shape(data: bytes) -> None:
    """Raise WrongType for a value that a program without its annotation could not decode and display."""
    try:
        plain = decode_plain(data)
    except msgspec.DecodeError, TypeError:
        raise WrongType("the keys of a dict must not be dataclasses or models; use a list of pairs") from None
    if len(data) > DEPTH_MAX and _is_deeper(plain, DEPTH_MAX):
        raise WrongType(f"{_TOO_DEEP}; pass it as a string, such as JSON")


def _is_deeper(plain: object, depth: int) -> bool:
    """Return whether plain data has more than `depth` levels of lists, tuples and dicts."""
    level: list[Any] = [plain]
    for _ in range(depth + 1):
        containers = [value for value in level if type(value) in (list, dict, tuple)]
        if not containers:
            return False
        level = [item for each in containers for item in ((*each, *each.values()) if type(each) is dict else each)]
    return True


def _lacks_part(kept: object, stored: object) -> bool:
    """Return whether plain data lacks a key or an item that its stored form has, at any depth."""
    if type(kept) is dict and type(stored) is dict:
        return any(key not in kept or _lacks_part(kept[key], item) for key, item in stored.items())
    if type(kept) is list and type(stored) is list:
        return len(kept) < len(stored) or any(map(_lacks_part, kept, stored))
    return False


def shown(data: bytes | msgspec.Raw) -> Any:
    """Decode a value for a report. A text stands for one that is damaged, or from before DEPTH_MAX and too deep."""
    try:
        plain = decode_plain(data)
    except RecursionError:
        return f"<{_TOO_DEEP}>"
    except _ERRORS as error:
        return f"<it cannot be decoded: {error}>"
    return f"<{_TOO_DEEP}>" if len(data) > DEPTH_MAX and _is_deeper(plain, DEPTH_MAX) else plain


def shown_arguments(data: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Decode each of a job's arguments with `shown`."""
    try:
        positional, keywords = _split(data)
    except _ERRORS as error:
        return [f"<the arguments cannot be decoded: {error}>"], {}
    return list(map(shown, positional)), {name: shown(raw) for name, raw in keywords.items()}


class Signature:
    """The converters for the parameters and the result of one function. Without a function, all values are plain."""

    def __init__(self, function: Callable[..., Any] | None = None) -> None:
        self._name = getattr(function, "__name__", "the job")
        self._signature = None if function is None else _signature(function)
        self._positional: list[tuple[str, Converter]] = []
        self._keywords: dict[str, Converter] = {}
        self._other_positional = self._other_keywords = self.result = PLAIN
        self._valid_shapes: set[tuple[object, ...]] = set()  # the number of positional arguments, and the keywords
        self._exact_shapes: set[tuple[object, ...]] = set()  # the types of all arguments, and the keywords
        self.positional_names: list[str] = []
        if function is None or self._signature is None:
            return
        self.result = _converter(function, self._signature.return_annotation)
        for name, parameter in self._signature.parameters.items():
            converter = _converter(function, parameter.annotation, is_optional=parameter.default is None)
            if parameter.kind is _Parameter.VAR_POSITIONAL:
                self._other_positional = converter
            elif parameter.kind is _Parameter.VAR_KEYWORD:
                self._other_keywords = converter
            if parameter.kind in (_Parameter.POSITIONAL_ONLY, _Parameter.POSITIONAL_OR_KEYWORD):
                self._positional.append((repr(name), converter))
                self.positional_names.append(name)
            if parameter.kind in (_Parameter.KEYWORD_ONLY, _Parameter.POSITIONAL_OR_KEYWORD):
                self._keywords[name] = converter

    def _at(self, position: int) -> tuple[str, Converter]:
        """Return the label for messages and the converter of the positional argument at this position."""
        if position < len(self._positional):
            return self._positional[position]
        return str(position + 1), self._other_positional

    def converter(self, parameter: int | str) -> Converter:
        """Return the converter of the argument at this position, or with this keyword."""
        if isinstance(parameter, int):
            return self._at(parameter)[1]
        return self._keywords.get(parameter, self._other_keywords)

    def encode_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any], bytes_max: int = sys.maxsize) -> bytes:
        """Check the arguments of a call, and encode them. For `bytes_max`, see `Converter.encode`.

        Raises:
            WrongType: The function does not take these arguments, or one of them cannot be stored.
        """
        shape = (*map(type, args), *kwargs, *map(type, kwargs.values())) if kwargs else tuple(map(type, args))
        if shape in self._exact_shapes:
            try:
                return _encode((args, kwargs))
            except _ERRORS:
                pass  # the path below names the argument
        self.check_call(args, kwargs)
        positional, keywords, is_exact = [], {}, True
        for position, value in enumerate(args):
            label, converter = self._at(position)
            positional.append(msgspec.Raw(converter.encode(value, f"argument {label} of {self._name}", bytes_max)))
            is_exact = is_exact and type(value) in converter.exact_types
        for name, value in kwargs.items():
            converter = self.converter(name)
            keywords[name] = msgspec.Raw(converter.encode(value, f"argument {name!r} of {self._name}", bytes_max))
            is_exact = is_exact and type(value) in converter.exact_types
        if is_exact and len(self._exact_shapes) < SHAPES_MAX:
            self._exact_shapes.add(shape)
        return _encode((positional, keywords))

    def check_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise WrongType unless the function takes this number of positional arguments and these keywords."""
        shape = (len(args), *kwargs)
        if self._signature is not None and shape not in self._valid_shapes:
            try:
                self._signature.bind(*args, **kwargs)
            except TypeError as error:
                raise WrongType(f"{self._name}() cannot be called with these arguments: {error}") from None
            if len(self._valid_shapes) < SHAPES_MAX:
                self._valid_shapes.add(shape)

    def locate(self, name: str) -> int | str | None:
        """Return the position of a parameter, its name if it is keyword-only, or None if there is no such parameter."""
        if name in self.positional_names:
            return self.positional_names.index(name)
        return name if name in self._keywords else None

    def has_moved(self, old_names: list[str]) -> bool:
        """Return whether one of these positional parameters now has another position, or is keyword-only."""
        return any(self.locate(name) not in (None, position) for position, name in enumerate(old_names))

    def rebind(self, data: bytes, old_names: list[str]) -> bytes:
        """Return stored arguments such that each goes to the parameter for which it was meant.

        Args:
            old_names: the positional parameters of the function that has had these arguments.

        Raises:
            WrongType: The function does not take them, or it is unclear which parameter has replaced an old one.
        """
        positional, keywords = _split(data)
        names = self.positional_names
        if names == old_names:
            return data
        if len(names) == len(old_names):  # a new name in the place of one that has gone is a renamed parameter
            pairs = zip(old_names, names, strict=True)
            old_names = [old if old in self._keywords or new in old_names else new for old, new in pairs]
        count = len(positional)
        if names[:count] != old_names[:count] and (names or set(old_names) & self._keywords.keys()):
            kept = 0
            while kept < min(len(names), len(old_names)) and names[kept] == old_names[kept]:
                kept += 1
            moved = dict(zip(old_names[kept:], positional[kept:], strict=False))
            if count > len(old_names) or not moved.keys() <= self._keywords.keys():
                raise WrongType(f"the stored arguments were meant for {self._name}({', '.join(old_names)})")
            positional, keywords = positional[:kept], keywords | moved
        self.check_call(positional, keywords)
        return _encode((positional, keywords))

    def decode_arguments(self, data: bytes, is_replay: Callable[[], bool] = bool) -> tuple[list[Any], dict[str, Any]]:
        """Decode the arguments of a job.

        Args:
            is_replay: tells whether a workflow has had them before. It is called only if that matters.

        Raises:
            WrongType: the stored arguments do not match the annotations.
        """

        def decode(converter: Converter, raw: msgspec.Raw) -> Any:
            if converter.is_plain:
                return converter.decode(raw)
            return fill_defaults(converter.decode_again(raw) if is_replay() else converter.decode(raw))

        positional, keywords = _split(data)
        args, kwargs, label, converter = [], {}, "", PLAIN
        try:
            for position, raw in enumerate(positional):
                label, converter = self._at(position)
                args.append(decode(converter, raw))
            for name, raw in keywords.items():
                label, converter = repr(name), self.converter(name)
                kwargs[name] = decode(converter, raw)
        except msgspec.ValidationError as error:
            raise WrongType(
                f"the stored argument {label} of {self._name} does not match its annotation: {converter.explain(error)}"
            ) from None
        return args, kwargs

    def find_dropped_field(self, data: bytes) -> str:
        """Return the label of a stored argument with a field that its class lacks, or an empty string.

        Raises:
            Exception: An argument cannot be converted.
        """
        positional, keywords = _split(data)
        stored = [(*self._at(position), raw) for position, raw in enumerate(positional)]
        stored += [(repr(name), self.converter(name), raw) for name, raw in keywords.items()]
        for label, converter, raw in stored:
            if not converter.is_plain:
                kept = pack(fill_defaults(converter.decode(raw)))
                if _lacks_part(decode_plain(kept), decode_plain(raw)):
                    return label
        return ""

    def decode_result(self, data: bytes, *, in_workflow: bool = False) -> Any:
        """Decode the result of a job or a step.

        Args:
            in_workflow: a workflow reads it in each of its runs, and must always get the same value.

        Raises:
            WrongType: the stored result does not match the annotation. None always does.
        """
        if data == NONE:
            return None
        try:
            if in_workflow:
                return self.result.decode_again(data)
            return self.result.decode(data)
        except msgspec.ValidationError as error:
            reason = self.result.explain(error)
            raise WrongType(f"the stored result of {self._name} does not match its annotation: {reason}") from None


UNTYPED: Final = Signature()


def signature_of(function: Callable[..., Any]) -> Signature:
    """Return the converters of a function. Those of a plain function are cached while it exists."""
    if not inspect.isfunction(function):
        return Signature(function)
    return _signatures.get(function) or _signatures.setdefault(function, Signature(function))


_signatures: Final[WeakKeyDictionary[Callable[..., Any], Signature]] = WeakKeyDictionary()
"""The keys are weak because the function of a step is often a closure, which may hold much data."""


def count_positional(arguments: bytes) -> int:
    return len(_split(arguments)[0])


def parameter_names(function: Callable[..., Any]) -> str:
    """Return the `parameters` of a job's record. Unlike a Signature, this needs none of the annotated types."""
    signature = _signature(function)
    if signature is None:
        return ""
    kinds = (_Parameter.POSITIONAL_ONLY, _Parameter.POSITIONAL_OR_KEYWORD)
    return " ".join(name for name, parameter in signature.parameters.items() if parameter.kind in kinds)


def _signature(function: Callable[..., Any]) -> inspect.Signature | None:
    """Return a callable's signature, or None if it has none. A class counts as returning its own instances."""
    try:
        signature = read_signature(function)
    except TypeError, ValueError:  # some built-in functions have none
        return None
    return signature.replace(return_annotation=function) if isinstance(function, type) else signature


def resolve_annotation(function: Callable[..., Any], annotation: object) -> Any:
    """Evaluate one annotation on its own, because another may name a type that only type checkers import."""
    namespace = getattr(inspect.unwrap(getattr(function, "func", function)), "__globals__", {})
    holder = SimpleNamespace(__annotations__={"value": annotation})
    return typing.get_type_hints(holder, namespace, include_extras=True)["value"]


def _converter(function: Callable[..., Any], annotation: object, *, is_optional: bool = False) -> Converter:
    if annotation is _Parameter.empty:
        return PLAIN
    try:
        resolved = resolve_annotation(function, annotation)
    except (*_ERRORS, AttributeError, SyntaxError) as error:
        return Converter(advice=_unusable(error))
    with suppress(TypeError):  # an annotation need not be a type
        resolved = resolved | None if is_optional and resolved is not Any else resolved
    return Converter(resolved)
