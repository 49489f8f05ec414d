"""NumPy's settings, seed and thread limits at the top of the script hold in its tasks, and views stay views."""

import numpy
from pools import Pool
from threadpoolctl import threadpool_info, threadpool_limits

numpy.seterr(divide="raise")
numpy.set_printoptions(precision=2)
numpy.random.seed(5)
limits = threadpool_limits(1)
table = numpy.random.rand(4, 3)
column = table[:, 1]
generator = numpy.random.default_rng(1)


def look():
    table[2, 1] = 9
    threads = {pool["num_threads"] for pool in threadpool_info()}
    return numpy.geterr()["divide"], str(column), numpy.random.rand(), generator.random(), threads


if __name__ == "__main__":
    with Pool(1) as pool:
        print(pool.submit(look).result())
