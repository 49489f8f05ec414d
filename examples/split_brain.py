"""Cut the leader off from the other nodes, and check that reads never return its stale value."""

import zcluster

with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
    client.kv.put("who", b"the first leader")
    old = cluster.wait_leader()

    cluster.isolate(old.name)  # its process keeps running and still believes that it leads
    client.kv.put("who", b"its successor")  # the majority elects a new leader and keeps serving
    print(f"{old.name} is cut off; {cluster.wait_leader().name} leads the others")

    print("linearizable read:", client.kv.get("who"))
    assert client.kv.get("who") == b"its successor"

    cluster.heal()  # the old leader learns of its successor, and catches up
    cluster.wait_healthy()
    assert cluster.verify()["equal"]
    print("healed: all three replicas have the same state again")
