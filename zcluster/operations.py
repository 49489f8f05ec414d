"""A released import path of `zcluster.base.operations`."""

from zcluster.base.operations import *  # noqa: F403
