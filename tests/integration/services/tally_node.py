"""A replica with the toy feature: `python tally_node.py CLUSTER_DIRECTORY NODE [--create]`."""

import sys
from pathlib import Path

from zcluster.node import features
from zcluster.node.__main__ import main

sys.path.append(str(Path(__file__).parent))
features.MODULES.append("tally")  # for a real feature, this is its line in that list
sys.exit(main(sys.argv[1:]))
