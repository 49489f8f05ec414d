"""A released import path of `zcluster.adapters` and its modules."""

from zcluster import adapters
from zcluster.adapters import *  # noqa: F403

__path__ = adapters.__path__
