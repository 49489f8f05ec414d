"""A released import path of `zcluster.text.labels`."""

from zcluster.text.labels import *  # noqa: F403
