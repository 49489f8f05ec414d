"""A program that uses every feature of the cluster in its argument, and prints what it has seen."""

import multiprocessing
import sys

import zcluster


class Counter:
    count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


def use_from_task() -> tuple[object, bool]:
    parent = multiprocessing.parent_process()
    return zcluster.connect().actor(Counter), parent is not None and parent.is_alive()


if __name__ == "__main__":
    client = zcluster.connect(sys.argv[1])
    for number in range(20):  # enough for datagrams and loans
        client.kv.put("outsider", b"%d" % number)
        assert client.submit(abs, -number).result(30) == number
    client.stream("outsiders").append(b"here")
    client.jobs.enqueue("shop:send")
    large = client.submit(bytes.upper, b"x" * (3 << 20)).result(30)
    counter = client.actor(Counter)
    from_task, sees_parent = client.submit(use_from_task).result(30)
    counts = [handle.add().result(30) for handle in (counter, counter, from_task)]
    print(client.kv.get("outsider").decode(), large.count(b"X"), counts, sees_parent, flush=True)
    sys.stdin.read()
