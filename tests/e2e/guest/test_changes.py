"""zcluster changes nothing in a program but what docs/limits.md lists, and undoes what it says."""

import json
import re
from pathlib import Path

import pytest

from zcluster.host.guest import threads

ROOT = Path(__file__).parents[3]
NEED_LINUX = {"ZMQbg", "userfaultfd"}
FEATURE_THREADS = set(re.findall(r"^    (zcluster-[\w-]+) ", threads.__doc__, re.MULTILINE))


def listed(heading):
    """Return the names in the first column of the table under a heading."""
    section = (ROOT / "docs" / "limits.md").read_text().split(f"### {heading}\n")[1].split("\n#")[0]
    cells = re.findall(r"^\| (.*?) \|", section, re.MULTILINE)[2:]
    return {name.strip("`") for cell in cells for name in cell.split(", ")}


def test_the_interpreter_differs_only_as_the_manual_says(run_program):
    undone = listed("Undone with the last client")
    kept = listed("Kept until the program ends")
    output = run_program(f"""
        import asyncio, concurrent.futures.process, json, logging, os, time
        import cloudpickle, msgspec, numpy, zmq
        import features, interpreter

        TABLE = numpy.ones(4 << 20)
        logging.basicConfig(filename=os.devnull)
        interpreter.record_calls()
        baseline = interpreter.Baseline()
        import zcluster

        for _ in range(2):
            with zcluster.connect() as client:
                zcluster.Executor(name=os.environ["ZCLUSTER_NAME"]).shutdown()
                features.use_all(client)
                counter = client.options(name="counter").actor(features.Counter)
                count = counter.add().result()
                assert client.submit(lambda: TABLE[1 << 20]).result() == TABLE[1 << 20]
                zcluster.connect().close()
                in_use = baseline.changes()
            give_up = time.monotonic() + 8  # an idle thread would end by itself after ten seconds
            while (afterwards := baseline.changes()) - {kept} and time.monotonic() < give_up:
                time.sleep(0.05)
            print(json.dumps([list(in_use | interpreter.called), list(afterwards)]))
            TABLE[1 << 20] += 1
            assert counter.add().result() == count + 1
    """)
    first_round, second_round = output.splitlines()
    for line in (first_round, second_round):
        in_use, afterwards = map(set, json.loads(line))
        assert in_use - FEATURE_THREADS - NEED_LINUX == (undone | kept) - NEED_LINUX
        assert afterwards <= kept


@pytest.mark.medium(guide="limits.md")
def test_naming_an_error_changes_nothing_and_reads_no_other_sources(run_program):
    run_program("""
        import concurrent.futures.process, sys, typing, interpreter

        baseline = interpreter.Baseline()
        opened = []
        sys.addaudithook(lambda event, arguments: event == "open" and opened.append(arguments[0]))
        import zcluster

        zcluster.Error, zcluster.WorkerDied
        assert len(opened) < 30, opened
        assert not baseline.changes(), baseline.changes()
    """)
