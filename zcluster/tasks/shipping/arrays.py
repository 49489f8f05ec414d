"""The previous import path of these names (TRANSITION-SHIM)."""

from zcluster.tasks.shipping.pickling.arrays import MappedFile, mapped_file, policy, reduce_copy, reduce_mapped

__all__ = ["MappedFile", "mapped_file", "policy", "reduce_copy", "reduce_mapped"]
