"""Write pickles that stand alone: `pickle.loads` reads them in any process, without a runner's definitions.

`dump_by_name` is the standard pickler, and `dump_with_code` is cloudpickle. Each takes an `Override` for the objects
that its caller writes differently. Calls of tasks and actors use `shipping.pickling.pickler` instead.
"""

import enum
import functools
import io
import pickle
import types
from collections.abc import Callable
from typing import Any, Final

Override = Callable[[Any], Any]
"""Returns an object's reduction, or NotImplemented for the usual one. It never sees plain values or containers."""

MAKE_CLASS: Final = "_make_skeleton_class"
"""The function of cloudpickle that builds a class that was written with its code."""


class _StandardPickler(pickle.Pickler):
    reducer_override: Override


def dump_by_name(value: Any, override: Override, *, memo: bool = True) -> bytes:
    """Pickle a value, naming its functions and classes.

    Args:
        memo: False is faster, but writes a shared object once for each reference and fails on a cycle.

    Raises:
        Exception: Any error of pickling.
    """
    file = io.BytesIO()
    pickler = _StandardPickler(file, 5)
    pickler.reducer_override, pickler.fast = override, not memo
    pickler.dump(value)
    return file.getvalue()


def dump_with_code(
    value: Any, override: Override, keep: Callable[[pickle.PickleBuffer], Any] | None = None, *, evaluates: bool = False
) -> bytes:
    """Pickle a value with the code and the globals of its unimportable functions and classes.

    Args:
        keep: a `buffer_callback` for `pickle`.
        evaluates: write the values of a class's annotations. Otherwise those that nothing has evaluated are written as
            text, so that stored data does not depend on the types that they name.

    Raises:
        Exception: any error of pickling.
    """
    file = io.BytesIO()
    pickler = _cloudpickler()(file, 5, buffer_callback=keep)
    pickler.override, pickler.evaluates = override, evaluates
    pickler.dump(value)
    return file.getvalue()


@functools.cache
def _cloudpickler() -> Any:
    import annotationlib

    import cloudpickle  # slow to import, and most programs never need it

    from zcluster.base.signatures import read_annotations

    class Cloudpickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no type hints
        override: Override
        evaluates: bool

        def reducer_override(self, value: Any) -> Any:
            reduced = self.override(value)
            if reduced is not NotImplemented:
                return reduced
            if type(value) is annotationlib.ForwardRef:  # as in a dataclass's field; it holds all globals of its module
                return functools.partial(type(value), module=value.__forward_module__), (value.__forward_arg__,)
            try:
                reduced = super().reducer_override(value)
            except Exception:  # cloudpickle evaluates a function's annotations, which may name what is not defined
                if type(value) is not types.FunctionType:
                    raise
                reduced = super().reducer_override(_with_annotations(value, read_annotations(value)))
            if isinstance(value, type) and isinstance(reduced, tuple) and reduced[0].__name__ == MAKE_CLASS:
                # The qualified name tells a nested or local class from others of the same name.
                _, _, _, namespace, *_ = reduced[1]
                namespace["__qualname__"] = value.__qualname__
            if isinstance(value, type) and isinstance(reduced, tuple) and len(reduced) > 2:
                attributes, _ = reduced[2]
                if isinstance(value, enum.EnumType):
                    attributes.pop("__msgspec_cache__", None)  # decoding a member leaves it, and it cannot be pickled
                if value.__annotate__ and "__annotations_cache__" not in attributes:  # cloudpickle drops these
                    texts = functools.partial(annotationlib.get_annotations, format=annotationlib.Format.STRING)
                    attributes["__annotations__"] = read_annotations(value) if self.evaluates else texts(value)
            return reduced

    return Cloudpickler


def _with_annotations(function: types.FunctionType, annotations: dict[str, Any]) -> types.FunctionType:
    """Return a copy of a function that has these annotations."""
    copy = types.FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
    for name in ("__module__", "__name__", "__qualname__", "__doc__", "__defaults__", "__kwdefaults__", "__dict__"):
        setattr(copy, name, getattr(function, name))
    copy.__annotations__ = annotations
    return copy
