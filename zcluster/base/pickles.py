"""Write pickles that stand alone: `pickle.loads` reads them in any process, without a runner's definitions.

`dump_by_name` is the standard pickler, and `dump_with_code` is cloudpickle. Each takes an `Override` for the objects
that its caller writes differently. Calls of tasks and actors use `shipping.pickling.pickler` instead.
"""

from __future__ import annotations

import enum
import functools
import io
import pickle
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


def dump_with_code(value: Any, override: Override, keep: Callable[[pickle.PickleBuffer], Any] | None = None) -> bytes:
    """Pickle a value with the code and the globals of its unimportable functions and classes.

    Args:
        keep: a `buffer_callback` for `pickle`.

    Raises:
        Exception: any error of pickling.
    """
    file = io.BytesIO()
    pickler = _cloudpickler()(file, 5, buffer_callback=keep)
    pickler.override = override
    pickler.dump(value)
    return file.getvalue()


@functools.cache
def _cloudpickler() -> Any:
    import cloudpickle  # slow to import, and most programs never need it

    class Cloudpickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no type hints
        override: Override

        def reducer_override(self, value: Any) -> Any:
            reduced = self.override(value)
            if reduced is not NotImplemented:
                return reduced
            reduced = super().reducer_override(value)
            if isinstance(value, type) and isinstance(reduced, tuple) and reduced[0].__name__ == MAKE_CLASS:
                # The qualified name tells a nested or local class from others of the same name.
                _, _, _, namespace, *_ = reduced[1]
                namespace["__qualname__"] = value.__qualname__
            if isinstance(value, enum.EnumType) and isinstance(reduced, tuple):
                attributes, _ = reduced[2]
                attributes.pop("__msgspec_cache__", None)  # decoding a member leaves it, and it cannot be pickled
            return reduced

    return Cloudpickler
