"""A replica that may run older code: `python older_node.py CLUSTER_DIRECTORY NODE [--create]`.

A process that starts before there is `<cluster>/<node>.new` knows only the cluster version that OLDER_VERSION, in
the environment, names (1).
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from zcluster.base import wire

if not (Path(sys.argv[1]) / f"{sys.argv[2]}.new").exists():
    wire.VERSION = int(os.environ.get("OLDER_VERSION", "1"))  # type: ignore[misc]

from zcluster.node.__main__ import main

sys.exit(main(sys.argv[1:]))
