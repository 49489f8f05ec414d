"""However a benchmark's measurement ends, its processes and files are gone afterwards."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")

ROOT = Path(__file__).parents[2]
MEASUREMENT = """
import os, signal, subprocess, sys, time
server = subprocess.Popen(["sleep", "600"], start_new_session=True)
print(server.pid, os.getcwd(), flush=True)
if sys.argv[1] == "hang":
    os.kill(os.getppid(), signal.SIGALRM)  # its time is up
elif sys.argv[1] == "interrupt":
    os.kill(os.getppid(), signal.SIGINT)
elif sys.argv[1] == "fail":
    sys.exit("no such feature")
else:
    open(sys.argv[2], "w").write('{"figure": 7}')
    sys.exit()
time.sleep(600)
"""
RUN = """
import signal, sys
from pathlib import Path
from benchmarks import isolation
signal.signal(signal.SIGINT, signal.default_int_handler)
isolation.GRACE_S = 0
for ending in sys.argv[2:]:
    try:
        print(isolation.measure(["-c", sys.argv[1], ending], 100, isolation.ROOT, Path(), Path(ending)))
    except (isolation.Failed, KeyboardInterrupt) as error:
        print(repr(error))
"""
ENDINGS = {
    "succeed": "{'figure': 7}",
    "fail": "Failed('no such feature')",
    "hang": "TooSlow('no result within 100 s')",
    "interrupt": "KeyboardInterrupt()",
}


def test_a_measurement_leaves_nothing_behind(tmp_path: Path) -> None:
    command = [sys.executable, "-c", RUN, MEASUREMENT, *ENDINGS]
    output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, text=True)

    assert output.splitlines() == list(ENDINGS.values())
    for ending in ENDINGS:
        pid, directory = (tmp_path / ending).read_text().splitlines()[0].split(maxsplit=1)
        assert not psutil.pid_exists(int(pid)) and not Path(directory).exists()
