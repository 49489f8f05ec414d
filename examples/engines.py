"""Run the same program on Raft and on Multi-Paxos, and time a write before and after the leader is killed."""

import time

import zcluster

WRITES = 200

for engine in ("raft", "paxos"):
    with zcluster.LocalCluster(engine=engine, nodes=3, workers=0) as cluster, cluster.connect() as client:
        began = time.monotonic()
        for number in range(WRITES):
            client.kv.put(f"key-{number}", b"value")
        each = (time.monotonic() - began) / WRITES

        cluster.wait_leader().kill()
        began = time.monotonic()
        client.kv.put("after", b"the crash")
        outage = time.monotonic() - began
        print(f"{engine:>5}: {1e3 * each:.2f} ms per write, {1e3 * outage:.0f} ms for the first write after the kill")
