"""Run `main.py` in each directory that standard input names, and print its exit code.

Imports would take most of the time, so each program is a fork of this process, which has imported the modules that
its arguments name. Without arguments, each program gets a new interpreter.
"""

import gc
import importlib
import os
import runpy
import signal
import sys

PROGRAM_SECONDS_MAX = 200
TRACKER = "multiprocessing.resource_tracker"


def run_program(directory, is_preloaded):
    os.chdir(directory)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    output = os.open("output", os.O_WRONLY | os.O_CREAT)
    os.dup2(output, 1)
    os.dup2(output, 2)
    signal.alarm(PROGRAM_SECONDS_MAX)
    if not is_preloaded:
        os.execv(sys.executable, [sys.executable, "main.py"])
    sys.path[0] = directory
    del sys.argv[1:]
    runpy.run_path(os.path.abspath("main.py"), run_name="__main__")


def main(modules):
    for name in modules:
        importlib.import_module(name)
    if TRACKER in modules:
        # Each program that spawns a process would otherwise start an interpreter for this, too.
        sys.modules[TRACKER].ensure_running()
    gc.freeze()
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            run_program(line.rstrip("\n"), is_preloaded=bool(modules))
            return
        _, status = os.waitpid(child, 0)
        print(os.waitstatus_to_exitcode(status), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
