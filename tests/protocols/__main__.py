"""Record the shapes of all that travels between processes. tests/static/test_protocols.py compares them.

A protocol whose shapes have changed is recorded only if its number has changed too, or if --keep-number names it.
"""

from __future__ import annotations

import argparse
import gc
import sys
from pathlib import Path

import zcluster
from tests.protocols import recording
from tests.protocols.inventory import PICKLING, PROTOCOLS
from tests.protocols.shapes import find_shapes


def main() -> int:
    parser = argparse.ArgumentParser(prog="bin/record-protocols", description=__doc__)
    names = [protocol.name for protocol in PROTOCOLS]
    parser.add_argument("--keep-number", nargs="+", action="extend", default=[], choices=names)
    kept = parser.parse_args().keep_number
    gc.disable()  # syntax trees are no garbage, and looking for it takes half of the time
    shapes = find_shapes(Path(zcluster.__file__).parent, PICKLING)
    exit_code = 0
    for protocol in PROTOCOLS:
        recorded = recording.read(protocol)
        current = recording.describe(protocol, shapes)
        if recorded == current:
            continue
        if recording.has_same_number(protocol, recorded) and protocol.name not in kept:
            print(recording.complaint(protocol, recorded, current), file=sys.stderr)
            exit_code = 1
        else:
            recording.write(protocol, current)
            print(f"recorded the {protocol.name} protocol {protocol.number}")
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
