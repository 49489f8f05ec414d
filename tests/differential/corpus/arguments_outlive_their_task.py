"""An argument that only the pool refers to stays alive until its task has ended."""

import os
import weakref

from pools import Pool


class ScratchFile:
    def __init__(self, path):
        self.path = path
        with open(path, "w") as file:
            file.write("still here")
        weakref.finalize(self, os.unlink, path)


def read(scratch):
    with open(scratch.path) as file:
        return file.read()


if __name__ == "__main__":
    with Pool(2) as pool:
        futures = [pool.submit(read, ScratchFile(f"scratch{number}")) for number in range(3)]
        print([future.result() for future in futures])
