"""A released import path of `zcluster.text.svg`."""

from zcluster.text.svg import *  # noqa: F403
