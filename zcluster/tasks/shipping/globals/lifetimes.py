"""Which of its objects a program may drop while a pool without tracking is open.

Such a pool remembers the objects that existed at its creation. If it kept them alive, a file whose global is assigned
again would stay unflushed, and a loop of pools would keep them all. So it refers to them weakly where it can.

What the runners share with the program must stay: a lock or a proxy would fail, and shared memory would be reused.
"""

import types
from collections.abc import Iterable
from typing import Any

from zcluster.tasks.shipping.pickling import arrays
from zcluster.tasks.shipping.pickling.value_types import is_frozen


def can_hold_weakly(value: Any) -> bool:
    """Return whether a weak reference to the value is possible, and the value is no object of `multiprocessing`."""
    kind = type(value)
    if not kind.__weakrefoffset__:  # such as a list or a dictionary
        return False
    return not is_frozen(value) and not any(map(_is_for_sharing, kind.__mro__))


def is_shared(code: Iterable[Any]) -> bool:
    """Return whether a pickle that names these functions and classes shares a part of its object with the program."""
    return any(_is_for_sharing(one) for one in code if isinstance(one, types.FunctionType | type))


def _is_for_sharing(code: Any) -> bool:
    module = str(code.__module__)
    if module in ("multiprocessing.pool", "multiprocessing.context") or module.startswith("zcluster.multiprocessing._"):
        return False
    return "multiprocessing" in module.split(".") or code is arrays.open_mapped
