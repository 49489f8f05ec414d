"""Run the workers of a peer queue."""

import sys

from benchmarks.peers.queues import APPLICATIONS

name, address = sys.argv[1:]
APPLICATIONS[name](address).work()
