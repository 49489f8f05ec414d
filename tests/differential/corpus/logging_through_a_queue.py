"""The cookbook's set-up, a `QueueHandler` in each worker and a listener in the program, logs each record once."""

import logging
import logging.handlers
import sys

from pools import Pool, context


def log_to(queue):
    logging.root.handlers = [logging.handlers.QueueHandler(queue)]
    logging.root.setLevel(logging.INFO)


def work(number):
    logging.getLogger("work").info("number %d", number)


if __name__ == "__main__":
    logging.basicConfig(stream=sys.stdout, format="%(levelname)s %(name)s %(message)s")
    records = context.Queue()
    listener = logging.handlers.QueueListener(records, *logging.root.handlers)
    listener.start()
    with Pool(1, initializer=log_to, initargs=(records,)) as pool:
        list(pool.map(work, range(2)))
        logging.getLogger("other").setLevel(logging.ERROR)
        list(pool.map(work, range(2, 4)))
    listener.stop()
