"""Shared memory survives the workers that attach to it, and proxies of a manager reach the same objects."""

from multiprocessing.shared_memory import ShareableList, SharedMemory

from pools import Pool, context


def by_name(name):
    memory = SharedMemory(name)
    memory.buf[0] = 1
    memory.close()


def by_object(memory, items):
    memory.buf[1] = 2
    items[0] = "new"


def count(table, lock, queue, key):
    with lock:
        table["total"] = table.get("total", 0) + key
    queue.put(key)


if __name__ == "__main__":
    memory, items = SharedMemory(create=True, size=2), ShareableList(["old"])
    with context.Manager() as manager, Pool(2) as pool:
        pool.submit(by_name, memory.name).result()
        pool.submit(by_object, memory, items).result()
        shared = [[manager.dict()] * 30, [manager.Lock()] * 30, [manager.Queue()] * 30]
        list(pool.map(count, *shared, range(30)))
        print(dict(shared[0][0]), shared[2][0].qsize())
    with Pool(2) as pool:  # by now a resource tracker of the first workers would have removed the memory
        pool.submit(by_name, memory.name).result()
    print(bytes(memory.buf), items[0])
    memory.unlink()
    items.shm.unlink()
