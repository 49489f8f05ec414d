"""A job scheduler that survives crashes: three copies run, and the elected one works through the jobs in the store.

One copy freezes just before it writes a result. When it wakes up, another has been elected, and its write is refused.
A second copy is killed.
"""

import multiprocessing
import os
import signal
from multiprocessing.connection import wait

import zcluster
from zcluster.coordination import Election

NUMBERS = range(100_000, 100_020)
FAULTS = {5: signal.SIGSTOP, 10: signal.SIGKILL}  # for the schedulers that make the 5th and the 10th run


def largest_factor(number: int) -> int:
    """Compute one job, on a worker."""
    return max(factor for factor in range(1, number) if number % factor == 0)


def schedule(client: zcluster.Client, name: str) -> None:
    """Wait to be elected, then do one job at a time until none is left."""
    election = Election(client, "scheduler", ttl=2)
    election.campaign(name)
    print(f"{name} is elected", flush=True)

    while jobs := client.kv.list("job/"):
        job, number = next(iter(jobs.items()))
        factor = client.submit(largest_factor, int(number)).result()

        if fault := FAULTS.get(client.kv.increment("runs")):
            print(f"{name} gets {fault.name} before it writes the result of {job}", flush=True)
            os.kill(os.getpid(), fault)

        done = election.transaction()  # changes nothing if another scheduler has been elected since
        done.delete(job)
        done.append(f"result/{int(number)}", b"%d;" % factor)  # a second result would show
        if not done.commit():
            print(f"{name} is too late with {job}, and campaigns again", flush=True)
            election.campaign(name)

    election.resign()


if __name__ == "__main__":
    with zcluster.LocalCluster(nodes=3, workers=1) as cluster, cluster.connect() as client:
        for number in NUMBERS:
            client.kv.put(f"job/{number}", b"%d" % number)

        start = multiprocessing.get_context("spawn").Process
        schedulers = [start(target=schedule, args=(client, name)) for name in ("Ada", "Ben", "Cleo")]
        for scheduler in schedulers:
            scheduler.start()

        wait([scheduler.sentinel for scheduler in schedulers])  # until one was killed
        for scheduler in schedulers:
            if scheduler.pid and scheduler.is_alive():
                os.kill(scheduler.pid, signal.SIGCONT)  # wake up the frozen one
        for scheduler in schedulers:
            scheduler.join()

        results = client.kv.list("result/")
        runs = int(client.kv.get("runs") or 0)

    assert results == {f"result/{number}": b"%d;" % largest_factor(number) for number in NUMBERS}
    assert runs > len(results)
    print(f"{len(results)} jobs took {runs} runs, as one scheduler froze and one was killed; each has one result.")
