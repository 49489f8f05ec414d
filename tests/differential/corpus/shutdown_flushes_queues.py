"""Items that a task has put into a queue all arrive, although the reader starts when the pool is shutting down."""

import threading
import time

from pools import Pool, context


def remember(given):
    global queue
    queue = given


def produce():
    for number in range(300):
        queue.put((number, bytes(5000)))


def consume(source, numbers):
    time.sleep(0.3)
    numbers += [source.get(timeout=30)[0] for _ in range(300)]


if __name__ == "__main__":
    shared, numbers = context.Queue(), []
    reader = threading.Thread(target=consume, args=(shared, numbers))
    with Pool(1, initializer=remember, initargs=(shared,)) as pool:
        pool.submit(produce).result()
        reader.start()
    reader.join()
    print(numbers == list(range(300)))
