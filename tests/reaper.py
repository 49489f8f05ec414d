"""Run Python below a parent that adopts its orphans: `python tests/reaper.py ARGUMENTS`.

The processes of a cluster outlive the command that started them. The kernel would then give them to init, and their
processor time would be lost to `tests.costs`. The test's own process cannot adopt them, since it would have to wait
for each. Only Linux can adopt; elsewhere this is a plain parent.
"""

import ctypes
import os
import signal
import sys

VARIABLE = "ZCLUSTER_TEST_REAPER"
PR_SET_CHILD_SUBREAPER = 36


def main() -> int:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    os.environ[VARIABLE] = str(os.getpid())
    child = os.fork()
    if child == 0:
        os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
    for number in (signal.SIGINT, signal.SIGABRT):  # bin/test sends these to the whole group
        signal.signal(number, signal.SIG_IGN)
    while True:
        pid, status = os.wait()
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
