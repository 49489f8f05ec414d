"""With this on its PYTHONPATH, a replica, router or worker notes each use of the disk by its event loop.

The notes go to the file $ZCLUSTER_TEST_DISK_USES, one JSON array a line: the operation, its path, and the functions
on the stack, from the loop's iteration inwards. Audit events show imports and most operations on paths. Wrappers
show the others, and those on descriptors. A Python file object shows only when it is opened.
"""

import functools
import json
import os
import stat
import sys
from os import fstat, readlink, write

LOOPS = {"Server._turn", "Server._turn_during_sync", "Router.turn", "Router._wait", "Worker._turn"}
EVENTS = {"open", "import", "os.listdir", "os.scandir", "os.posix_spawn", "subprocess.Popen"}
EVENTS |= {"os.chmod", "os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.truncate", "os.utime"}
WRAPPED = {"access", "close", "fdatasync", "fsync", "lockf", "lstat", "posix_fallocate", "stat", "statvfs"}
WRAPPED |= {"pread", "preadv", "pwrite", "pwritev", "read", "readv", "write", "writev"}
IN_MEMORY = ("/proc", "/sys", "/dev/null", "/memfd:")

notes = os.open(os.environ["ZCLUSTER_TEST_DISK_USES"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)


def path_of(target):
    """Return the path of a name or a descriptor, or "" if it is not on a disk."""
    if isinstance(target, int):
        try:
            mode = fstat(target).st_mode
        except OSError:
            return ""
        if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            return ""
        target = readlink(f"/proc/self/fd/{target}")
    path = os.fsdecode(target or ".")
    return "" if path.startswith(IN_MEMORY) else path


def note(operation, target):
    functions, frame = [], sys._getframe(1)
    while frame is not None:
        functions.append(frame.f_code.co_qualname)
        if functions[-1] in LOOPS:
            if path := path_of(target):
                write(notes, json.dumps([operation, path, functions[::-1]]).encode() + b"\n")
            return
        frame = frame.f_back


def audit(event, arguments):
    if event in EVENTS:
        note(event, arguments[0])
    elif event == "socket.bind" and isinstance(arguments[1], str) and arguments[1].startswith("/"):
        note(event, arguments[1])


def wrap(real):
    @functools.wraps(real)
    def call(target, *arguments, **options):
        note(real.__name__, target)
        return real(target, *arguments, **options)

    return call


for name in WRAPPED:
    setattr(os, name, wrap(getattr(os, name)))
sys.addaudithook(audit)
