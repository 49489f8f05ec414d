"""Pickle records quickly, even if they are instances of classes that other processes cannot import.

Pickling such a class by value in every record would be far too slow. A record names it by a token instead. The table
from tokens to classes travels in the arguments and results of tasks, where the task system ships classes anyway.
"""

import os
import pickle
from collections.abc import Mapping
from types import FunctionType
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from zcluster.base.pickles import dump_by_name, dump_with_code
from zcluster.errors import NotSupported, Unpicklable
from zcluster.tasks.shipping.payload import BY_NAME

Classes = Mapping[bytes, type]

_classes: Final[WeakValueDictionary[bytes, type]] = WeakValueDictionary()
_tokens: Final[WeakKeyDictionary[type, bytes]] = WeakKeyDictionary()


class Codec:
    """Writes pickles that `pickle.loads` can read wherever a codec has learned this one's `classes`."""

    def __init__(self) -> None:
        self.classes: dict[bytes, type] = {}

    def learn(self, classes: Classes) -> None:
        """Make these classes known to `pickle.loads` for as long as this codec lives."""
        self.classes.update(classes)
        _classes.update(classes)

    def dumps(self, value: Any) -> bytes:
        """Pickle a value.

        Raises:
            Unpicklable: The value cannot be pickled.
        """
        try:
            data = pickle.dumps(value, 5)
            if data.find(BY_NAME) < 0:
                return data
        except Exception:
            pass
        try:
            return dump_by_name(value, self._reduce)
        except MemoryError, RecursionError, NotSupported:  # the last is from a reducer that returns changed values
            raise
        except Exception as error:
            raise Unpicklable(f"a {type(value).__name__} cannot be pickled for the shuffle: {error}") from error

    def dumps_block(self, records: Any) -> bytes:
        """Like `dumps`, for many small objects without cycles. It spares built-in types the costly memo."""
        try:
            return dump_by_name(records, _refuse, memo=False)
        except pickle.PicklingError:
            return self.dumps(records)

    def _reduce(self, value: Any) -> Any:
        """Reduce an unimportable class to its token, and an unimportable function to its code."""
        if isinstance(value, type):
            token = _tokens.get(value)
            if token is None:
                if _has_name(value):
                    return NotImplemented
                token = _tokens[value] = os.urandom(8)
            if token not in self.classes:
                self.learn({token: value})
            return _class_of, (token,)
        if type(value) is FunctionType and value is not _class_of and not _has_name(value):
            return pickle.loads, (dump_with_code(value, lambda _: NotImplemented),)  # such as a `defaultdict`'s factory
        return NotImplemented


def _refuse(value: Any) -> Any:
    raise pickle.PicklingError("not of a built-in type")


def _has_name(value: Any) -> bool:
    """Return whether other processes can import this class or function."""
    try:
        return BY_NAME not in pickle.dumps(value, 5)
    except Exception:
        return False


def _class_of(token: bytes) -> type:
    return _classes[token]
