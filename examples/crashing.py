"""A bank whose leaders are killed while money moves.

The total never changes, because each transfer is one compare-and-swap that is applied once, even if it is retried.
"""

import json
import random
import threading

import zcluster

ACCOUNTS = ["ada", "ben", "cleo", "dan"]


def transfer(client: zcluster.Client, rng: random.Random) -> None:
    """Move one coin from a random account that has one to a random account."""
    while True:
        before = client.kv.get("bank") or b""
        bank = json.loads(before)
        giver = rng.choice([name for name in ACCOUNTS if bank[name]])
        bank[giver] -= 1
        bank[rng.choice(ACCOUNTS)] += 1
        if client.kv.cas("bank", before, json.dumps(bank).encode()):
            return


def clerk(cluster: zcluster.LocalCluster, number: int, busy: threading.Event) -> None:
    rng = random.Random(number)
    with cluster.connect() as client:
        while busy.is_set():
            transfer(client, rng)


with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
    client.kv.put("bank", json.dumps(dict.fromkeys(ACCOUNTS, 25)).encode())
    busy = threading.Event()
    busy.set()
    clerks = [threading.Thread(target=clerk, args=(cluster, number, busy)) for number in range(4)]
    for thread in clerks:
        thread.start()

    for _ in range(5):
        victim = cluster.wait_leader()
        victim.kill()  # SIGKILL: no handover and no final sync
        print(f"{victim.name} killed; the others have", json.loads(client.kv.get("bank") or b""))
        victim.start()

    busy.clear()
    for thread in clerks:
        thread.join()
    bank = json.loads(client.kv.get("bank") or b"")
    print("at the end:", bank, "=", sum(bank.values()))
    assert sum(bank.values()) == 100
