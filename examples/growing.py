"""Grow and shrink a cluster while clients write, and measure the longest wait."""

import threading
import time

import zcluster


def write(cluster: zcluster.LocalCluster, stop: threading.Event, waits: list[float]) -> None:
    """Put keys until `stop` is set, and append each put's latency in milliseconds to `waits`."""
    with cluster.connect() as client:
        number = 0
        while not stop.is_set():
            began = time.monotonic()
            client.kv.put(f"key-{number % 1000}", b"value")
            waits.append(1000 * (time.monotonic() - began))
            number += 1


with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
    stop = threading.Event()
    waits: list[float] = []
    writers = [threading.Thread(target=write, args=(cluster, stop, waits)) for _ in range(4)]
    for writer in writers:
        writer.start()

    for nodes in (3, 5, 3):
        waits.clear()
        cluster.scale(nodes)  # new nodes vote once they have caught up; a leaving leader hands over first
        print(f"now {nodes} nodes, led by {cluster.wait_leader().name}: {len(waits):,} writes meanwhile", end="")
        print(f", the slowest took {max(waits, default=0):.0f} ms")

    stop.set()
    for writer in writers:
        writer.join()
