"""The previous import path of these names (TRANSITION-SHIM)."""

from zcluster.tasks.shipping.setup.preparation import fatal_imports

__all__ = ["fatal_imports"]
