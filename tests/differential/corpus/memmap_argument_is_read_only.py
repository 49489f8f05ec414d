"""ProcessPoolExecutor passes a copy of a writable memmap. We pass it read-only, and the error names the remedy."""

# refused: pass numpy.array(values)

import numpy
from pools import Pool


def fill(values):
    values[:] = 1


if __name__ == "__main__":
    values = numpy.memmap("values", int, "w+", shape=4)
    with Pool(2) as pool:
        pool.submit(fill, values).result()
    print(values.tolist())
