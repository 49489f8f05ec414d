"""Tasks of a pool that was created in a running event loop run loops of their own, and leave the program's files."""

import asyncio
import os
import tempfile

from pools import Pool


async def double(number):
    await asyncio.sleep(0)
    return 2 * number


def run_a_loop(number):
    return asyncio.run(double(number))


async def main():
    with tempfile.TemporaryDirectory() as directory, open("log.txt", "w") as log:
        log.write("buffered once")
        with Pool(1) as pool:
            print(await asyncio.get_running_loop().run_in_executor(pool, run_a_loop, 21))
        print(os.path.isdir(directory))


if __name__ == "__main__":
    asyncio.run(main())
    with open("log.txt") as written:
        print(written.read())
