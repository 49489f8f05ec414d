"""A released import path of `zcluster.machines.streams.records`.

Pickles hold this name. Unlike an entry of `release.moved`, a file is also found by type checkers, and while another
thread is still importing this package. Its import puts the moved module in its place.
"""

from zcluster.machines.streams.records import *  # noqa: F403
