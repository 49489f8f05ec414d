"""A released import path of `zcluster.base.wire`."""

from zcluster.base.wire import *  # noqa: F403
