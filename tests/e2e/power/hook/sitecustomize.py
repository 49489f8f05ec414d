"""With this on its PYTHONPATH, a process reports each sync to a `Machine`, and reads that machine's boot id.

It wraps only Python's own calls, so all of zcluster's code runs unchanged above it.
"""

import builtins
import io
import os
import runpy
import sys

PLACE = os.environ["ZCLUSTER_TEST_MACHINE"]
real_open = io.open


def reporting(sync):
    def report_and_sync(file):
        import socket  # not before portable mode has removed its names

        with socket.socket(socket.AF_UNIX) as machine:
            machine.connect(f"{PLACE}/syncs")
            socket.send_fds(machine, [b"?"], [file if isinstance(file, int) else file.fileno()])
            if not machine.recv(1):
                os._exit(1)
        sync(file)

    return report_and_sync


def open_with_boot_id(file, *arguments, **options):
    if str(file) == "/proc/sys/kernel/random/boot_id":
        file = f"{PLACE}/boot_id"
    return real_open(file, *arguments, **options)


os.fsync = reporting(os.fsync)
os.fdatasync = reporting(os.fdatasync)
builtins.open = io.open = open_with_boot_id

for entry in sys.path:
    if entry.endswith("tests/portable"):  # this module hides that of `bin/test --portable`
        runpy.run_path(f"{entry}/sitecustomize.py")
        break
