"""Text, bytes and the output of a task's subprocess reach the program's standard output unchanged."""

import subprocess
import sys

from pools import Pool


def partial_line():
    print("no newline, ", end="", flush=True)


def binary():
    sys.stdout.buffer.write(b"caf\xe9 \x00\r\n")
    sys.stdout.buffer.flush()


def long_line():
    print("é" * 50_001, flush=True)


if __name__ == "__main__":
    with Pool(2) as pool:
        for task in (partial_line, binary, long_line):
            pool.submit(task).result()
            print("then the program", flush=True)
        pool.submit(subprocess.run, ["echo", "from a subprocess"]).result()
