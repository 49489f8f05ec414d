"""A released import path of `zcluster.adapters` and its modules; see `release.moved`."""

import sys

from zcluster import adapters

sys.modules[__name__] = adapters
