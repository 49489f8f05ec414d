"""The previous import path of these names (TRANSITION-SHIM)."""

from zcluster.tasks.shipping.setup.log_channel import flush, unconfirmed

__all__ = ["flush", "unconfirmed"]
