"""The processor time until a consumer group is balanced, for 6 and for 60 members that start together.

python benchmarks/group_growth.py [--rounds 9] [--quick] [--json FILE]
"""

from __future__ import annotations

import threading
import time
from typing import Final

from common import facts, median, options, say, say_header, say_table, spread, verdict, write

import zcluster
from zcluster.client.steps import run
from zcluster.streams import Group
from zcluster.streams.groups import admin
from zcluster.streams.groups.layout import Keys

SIZES: Final = (6, 60)
GROWTH_MAX: Final = 12
POLL_S: Final = 0.25
PATIENCE_S: Final = 60
FAIRNESS = (
    "as many partitions as members, and an empty stream; the members are threads that share a client",
    "the time of the node, and of the thread that watches the group, is not counted",
)


def follow(group: Group, together: threading.Barrier) -> None:
    with group:
        together.wait()
        for batch in group:
            batch.commit()


def others_time() -> float:
    return time.process_time() - time.thread_time()


def balancing_ms(client: zcluster.Client, name: str, members: int) -> float:
    """Return the members' processor time until each holds one partition."""
    stream = client.stream(name)
    stream.group("billing", partitions=members).seek("start")
    groups = [stream.group("billing") for _ in range(members)]
    together = threading.Barrier(members)
    threads = [threading.Thread(target=follow, args=(group, together)) for group in groups]
    began = others_time()
    for thread in threads:
        thread.start()
    try:
        give_up = time.monotonic() + PATIENCE_S
        while time.monotonic() < give_up:
            time.sleep(POLL_S)
            holders = run(client.kv, admin.read_state(Keys(name, "billing"))).holders
            if len(set(holders) - {None}) == members:
                return 1000 * (others_time() - began)
        raise SystemExit(f"{members} members are not balanced after {PATIENCE_S} s")
    finally:
        for group in groups:
            group.stop()
        for thread in threads:
            thread.join()


def main() -> None:
    arguments = options("Balancing a consumer group.", rounds=9).parse_args()
    rounds = 1 if arguments.quick else arguments.rounds
    known = facts(rounds=rounds)
    say_header("Balancing a consumer group", known, FAIRNESS)
    taken: dict[int, list[float]] = {members: [] for members in SIZES}
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as client:
        balancing_ms(client, "warm-up", 1)
        for number in range(rounds):
            for members in SIZES:
                taken[members].append(balancing_ms(client, f"orders-{members}-{number}", members))
    say_table([["members", "processor time, ms"], *([str(members), spread(taken[members])] for members in SIZES)])
    growth = median(taken[SIZES[1]]) / median(taken[SIZES[0]])
    say(f"  ten times the members cost {growth:.1f} times as much: {verdict(growth, GROWTH_MAX, True)}")
    write(arguments.json, "group_growth", known, {str(members): taken[members] for members in SIZES})


if __name__ == "__main__":
    main()
