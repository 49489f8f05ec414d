"""Large masked arrays, object arrays and arrays over mapped memory keep their values in both directions."""

import hashlib
import mmap

import numpy
from pools import Pool

SIZE = 12_000


def describe(values):
    digest = hashlib.sha256(repr(values.tolist()).encode()).hexdigest()[:8]
    masked = (repr(values.fill_value), int(values.compressed().size)) if numpy.ma.isMA(values) else None
    return str(values.dtype), values.shape, values.flags.f_contiguous, masked, digest


def sample(values):
    return values, values.flat[1]


def there_and_back(pool, values):
    back, item = pool.submit(sample, values).result()
    return pool.submit(describe, values).result(), describe(back), item is numpy.ma.masked or repr(item)


def mask_records(values):
    return values.dtype.names, values.mask[:2].tolist(), values["weight"].sum().item(), values.fill_value.tolist()


if __name__ == "__main__":
    numbers = numpy.arange(SIZE, dtype=float)
    numbers.tofile("numbers")
    with Pool(1) as pool:
        hidden = numpy.ma.MaskedArray(numbers, mask=True, fill_value=1e30)
        print("all masked:", there_and_back(pool, hidden))
        small = numpy.ma.masked_where(numpy.arange(70_000) % 2 == 0, numpy.ones(70_000, numpy.uint8))
        print("masked bytes:", there_and_back(pool, small))
        records = numpy.ma.array(numpy.ones(SIZE, [("id", "i4"), ("weight", "f8")]))
        records["weight"][1] = numpy.ma.masked
        print("masked records:", pool.submit(mask_records, records).result())
        print("objects:", there_and_back(pool, numpy.array([str(number) for number in numbers], object)))
        reshaped = numpy.memmap("numbers", float, "r").reshape(-1, 3)
        print("reshaped memmap:", there_and_back(pool, reshaped))
        with open("numbers", "rb") as file:
            mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        print("plain mmap:", there_and_back(pool, numpy.ndarray(numbers.size - 1, float, mapped, 8)))
        transposed = numpy.memmap("numbers", float, "r", shape=(4, numbers.size // 4)).T
        print("transposed memmap:", there_and_back(pool, transposed))
