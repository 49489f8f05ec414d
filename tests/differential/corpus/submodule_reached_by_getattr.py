"""A submodule that the top of the script imports is there in tasks that do not name it."""

import xml.dom.minidom

from pools import Pool


def submodule(name):
    return getattr(xml.dom, name).__name__


if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.submit(submodule, "minidom").result())
