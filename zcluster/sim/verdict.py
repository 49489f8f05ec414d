"""A released import path of `zcluster.checker.verdict`."""

from zcluster.checker.verdict import *  # noqa: F403
