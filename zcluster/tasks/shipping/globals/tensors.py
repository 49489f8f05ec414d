"""Compare PyTorch's models and tensors. A tensor's pickle holds an address, and some models have no pickle at all."""

import pickle
import sys
import zlib
from contextlib import suppress
from operator import attrgetter
from typing import Any

from zcluster.tasks.shipping.globals.contents import mutable_objects
from zcluster.tasks.shipping.pickling.plain import Keep


def _classes() -> tuple[Any, Any]:
    return getattr(sys.modules.get("torch"), "Tensor", ()), getattr(sys.modules.get("torch.nn"), "Module", ())


def is_tensor(value: Any) -> bool:
    return issubclass(type(value), _classes()[0])


def is_model_or_tensor(value: Any) -> bool:
    return issubclass(type(value), _classes())


def tensors_in(value: Any) -> list[Any]:
    """Return the tensors in a value, with the parameters and buffers of its models."""
    found = list(filter(is_model_or_tensor, mutable_objects([value]).values())) if "torch" in sys.modules else []
    return [each for one in found for each in ([one] if is_tensor(one) else [*one.parameters(), *one.buffers()])]


def _data(tensor: Any) -> Any:
    """Return a tensor's bytes as an array, without a copy if it is contiguous and on the processor.

    Raises:
        Exception: It has no data, as on the device "meta".
    """
    return tensor.detach().to_dense().cpu().contiguous().reshape(-1).view(sys.modules["torch"].uint8).numpy()


def have_same_form(one: Any, other: Any) -> bool:
    """Return whether two objects of one type are tensors that can take each other's data."""
    form = attrgetter("dtype", "shape", "device", "layout", "requires_grad")
    return is_tensor(one) and not one.is_nested and not other.is_nested and form(one) == form(other)


def content(tensor: Any) -> list[Any]:
    """Return all that a calculation can tell of a tensor."""
    return [str((tensor.dtype, tensor.shape, tensor.device, tensor.requires_grad)), _data(tensor).tobytes()]


def fingerprint(tensors: list[Any], keep: Keep | None) -> bytes:
    """Implement `changes.Fingerprint`. Large tensors are then compared as arrays are, by their pages."""
    return pickle.dumps([pickle.PickleBuffer(_data(one)) for one in tensors], 5, buffer_callback=keep)


def checksum(value: Any) -> int:
    """Return a number that is equal in two processes if the tensors in a value are; 0 if it has none."""
    total = 0
    for tensor in tensors_in(value):
        with suppress(Exception):
            total = zlib.crc32(_data(tensor), total)
    return total
