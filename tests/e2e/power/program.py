"""The user of a `Machine`: one process for each boot, which runs the functions that the test names."""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from pathlib import Path

import zcluster
from tests.e2e.cli.commands import in_process
from tests.polling import Polling
from zcluster import config
from zcluster.admin import directory
from zcluster.cli.shared import arguments
from zcluster.system.shared_data import OWN_DATA, Addresses

RECORDS = [bytes([number]) * 40_000 for number in range(5)]


def serve():
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    for line in sys.stdin:
        name, *given = json.loads(line)
        print(json.dumps(globals()[name](*given)), file=answers, flush=True)


@cache
def client():
    return zcluster.connect()


def command(line):
    done = in_process("--yes", *shlex.split(line))
    assert done.returncode == 0, done
    return done.stdout.strip()


def nodes():
    """Return the status of the nodes, once each has answered."""
    polling = Polling()
    while True:
        found = json.loads(in_process("status", "--json").stdout)["nodes"]
        if all(node.get("incarnation") for node in found):
            return found
        polling.pause(found)


def place_data(address):
    """Do to a stopped cluster's files what `up --kv` does, which would need a server."""
    spec = config.load_spec(config.cluster_directory("default"))
    directory.place_data(spec, Addresses(address, "") if address else OWN_DATA)


def put_side_by_side(prefix, count, timeout):
    """Return the keys whose writes were acknowledged."""

    def put(key):
        with suppress(zcluster.NoQuorum, zcluster.Unknown):
            client().kv.put(key, b"value", timeout=timeout)
            return key

    client()
    with ThreadPoolExecutor(4) as pool:
        return list(filter(None, pool.map(put, [f"{prefix}{number}" for number in range(count)])))


def fill_a_log_segment():
    for _ in range(9):
        client().kv.put("large", bytes(1_000_000))


def append_records():
    for record in RECORDS:
        client().stream("orders").append(record)


def has_records():
    return [record.value for record in client().stream("orders").read()] == RECORDS


def schedule():
    client().jobs.schedule("yearly", "shop:send", cron="0 0 1 1 *")


def schedules():
    return [schedule.name for schedule in client().jobs.schedules()]


def create_actor(name):
    client().options(name=name, restarts=1).actor(Counter, name).total().result()


def actors():
    """Return the number of letters in the constructor's argument of each actor."""
    return {actor.name: client().actors.get(actor.name).total().result() for actor in client().actors.list()}


def count_words(output):
    client().map_reduce(lambda word: [(word, 1)], lambda _, ones: sum(ones), ["a", "a"], partitions=1, output=output)


def purge_local_cluster(path):
    zcluster.LocalCluster(nodes=1, workers=0, data_dir=Path(path)).down(purge=True)


def modules():
    return [app["module"] for app in json.loads(command("apps --json"))["apps"]]


def write_result(path):
    """Do what the option `--output` of a long command does."""
    arguments.write_result(Path(path), {"seconds": 1})
