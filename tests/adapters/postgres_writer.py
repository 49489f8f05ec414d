"""A writer of `postgres_load`, on any release: `python postgres_writer.py ADDRESS NAME`.

It prints the outcome of each write as a line of JSON, until its standard input ends.
"""

import itertools
import json
import select
import sys

import zcluster

PAUSE_S = 0.01


def main(address: str, writer: str) -> None:
    with zcluster.connect(address) as client:
        writes = {
            "put": lambda name: client.kv.put(f"puts/{name}", b""),
            "increment": lambda name: client.kv.increment(f"increments/{name}"),
            "enqueue": lambda name: client.jobs.enqueue("shop:order", name).id,
            "append": lambda name: client.stream("clicks").append(name.encode()),
            "ticket": lambda _: client.kv.increment("tickets"),
        }
        for number, kind in enumerate(itertools.cycle(writes)):
            if select.select([sys.stdin], [], [], PAUSE_S)[0]:
                return
            name = f"{writer}-{number}"
            try:
                outcome = {"result": writes[kind](name)}
            except zcluster.Error as error:
                outcome = {"error": repr(error), "is_unknown": isinstance(error, zcluster.Unknown)}
            print(json.dumps({"kind": kind, "name": name, **outcome}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
