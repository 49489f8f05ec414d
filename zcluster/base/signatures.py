"""Reads the signatures and annotations of users' functions and classes."""

import inspect
import re
import sys
import types
from annotationlib import Format, annotations_to_string, get_annotations
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

_LAZY: Final = getattr(types, "LazyImportType", None)  # Python 3.15


def read_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return what `inspect.signature` does, even if an annotation names something that is not defined.

    Python allows such names without quotes: a class further down, or an import for type checkers only.
    """
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


class Deferred(str):
    """The text of an annotation that names a lazy import. `annotate` evaluates it in `module`."""

    module = ""


def read_annotations(owner: Any, *, defers: bool = False) -> dict[str, Any]:
    """Return the annotations of a function or class, with the text of each that cannot be evaluated.

    Args:
        defers: resolve no lazy import, and return each annotation that needs one as `Deferred`.
    """
    module = str(getattr(owner, "__module__", ""))
    owner, waiting = _without_lazy_imports(owner, module) if defers and _LAZY else (owner, set())
    with suppress(Exception):
        return dict(get_annotations(owner))
    texts = get_annotations(owner, format=Format.STRING)
    values = get_annotations(owner, format=Format.FORWARDREF)
    for name, text in texts.items():
        if not waiting.isdisjoint(re.findall(r"\w+", text)):
            deferred = values[name] = Deferred(text)
            deferred.module = module
        elif "ForwardRef(" in repr(values[name]):
            values[name] = text
    return values


def _without_lazy_imports(owner: Any, module: str) -> tuple[Any, set[str]]:
    """Return a stand-in whose annotations find no unresolved lazy import, and the names of those that it lacks."""
    function = getattr(owner, "__annotate__", None)
    if type(function) is not types.FunctionType or function.__globals__.get("__name__") != module:
        return owner, set()  # a library has made it, as for a TypedDict, and needs its own lazy imports
    known = function.__globals__.copy()
    others = {name: value for name, value in known.items() if type(value) is not _LAZY}
    if len(others) == len(known):
        return owner, set()
    copy = types.FunctionType(function.__code__, others, closure=function.__closure__)
    with suppress(Exception):
        copy(Format.VALUE)
        return owner, set()  # it needs none of them
    return types.SimpleNamespace(__annotate__=copy), known.keys() - others.keys()


def annotate(annotations: dict[str, Any], wanted_format: int) -> dict[str, Any]:
    """Serve as the `__annotate__` of the copy of a function or class, given the result of `read_annotations`."""
    if wanted_format == Format.STRING:
        return annotations_to_string(annotations)
    values = dict(annotations)
    for name, text in annotations.items():
        if type(text) is Deferred:
            with suppress(Exception):  # then it stays a text, like any other that cannot be evaluated
                values[name] = eval(text, vars(sys.modules[text.module]))
    return values
