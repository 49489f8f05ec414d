"""A released import path of `zcluster.checker.history`."""

from zcluster.checker.history import *  # noqa: F403
