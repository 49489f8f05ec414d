"""Pickle values as copies, although their library has asked `multiprocessing` to share them.

PyTorch registers reducers with `multiprocessing` that move a tensor into shared memory. Tasks use such reducers, as
`ProcessPoolExecutor` does. The arguments and results of actors and services are copies, so they are pickled inside
`copying`. There a registered reducer is used only for a type that cannot pickle itself.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final

_is_copying: Final = ContextVar("is copying", default=False)


@contextmanager
def copying() -> Iterator[None]:
    """Make `reduce_registered` copy the values that this thread pickles inside the block."""
    token = _is_copying.set(True)
    try:
        yield
    finally:
        _is_copying.reset(token)


def reduce_registered(reducer: Callable[[Any], Any], value: Any) -> Any:
    """Reduce a value for whose type a library has registered `reducer` with `multiprocessing`."""
    if _is_copying.get() and _pickles_itself(type(value)):
        with suppress(Exception):  # some types define the method only to refuse
            return _without_hidden_data(value).__reduce_ex__(5)
    return reducer(value)


def _pickles_itself(kind: type) -> bool:
    return any("__reduce__" in vars(base) or "__reduce_ex__" in vars(base) for base in kind.__mro__[:-1])


def _without_hidden_data(value: Any) -> Any:
    """Replace a view of a larger tensor by a tensor of its own.

    PyTorch pickles the whole storage of a view. One row of a batch would take along the answers for all other callers.
    """
    torch = sys.modules.get("torch")
    if torch is None or type(value) is not torch.Tensor or value.layout is not torch.strided or value.is_nested:
        return value
    if value.untyped_storage().nbytes() <= value.numel() * value.element_size():
        return value
    compact = value.detach().clone().requires_grad_(value.requires_grad)
    vars(compact).update(vars(value))
    return compact
