"""Compare PyTorch's models and tensors. A tensor's pickle holds an address, and some models have no pickle at all."""

from __future__ import annotations

import sys
import zlib
from contextlib import suppress
from typing import Any

from zcluster.tasks.shipping.globals.contents import mutable_objects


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


def versions(tensors: list[Any]) -> list[int]:
    """Return how often PyTorch has changed each tensor in place. It does not count in inference mode."""
    return [0 if one.is_inference() else one._version for one in tensors]


def content(tensor: Any) -> list[Any]:
    """Return all that a calculation can tell of a tensor. Raises if it has no data, as on the device "meta"."""
    data = tensor.detach().to_dense().cpu().contiguous().reshape(-1).view(sys.modules["torch"].uint8)
    return [str((tensor.dtype, tensor.shape, tensor.device, tensor.requires_grad)), data.numpy().tobytes()]


def checksum(value: Any) -> int:
    """Return a number that is equal in two processes if the tensors in a value are; 0 if it has none."""
    total = 0
    for tensor in tensors_in(value):
        with suppress(Exception):
            total = zlib.crc32(content(tensor)[1], total)
    return total
