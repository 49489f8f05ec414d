"""The pytest plugin adds no cost to a project that does not use it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from zcluster.errors import InvalidInput
from zcluster.testing.cluster import ClusterUnderTest


def test_pytest_loads_nothing_of_zcluster_but_the_plugin(tmp_path: Path) -> None:
    test = "import sys\ndef test():\n    assert {m for m in sys.modules if m.startswith('zcluster')} == "
    test += "{'zcluster', 'zcluster.testing', 'zcluster.testing.plugin'}\n"
    (tmp_path / "test_it.py").write_text(test)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "--rootdir",
        str(tmp_path),
        str(tmp_path),
    ]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, check=False)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"kill": "n1", "pause": "n2"},
        {"kill": "n1", "every": "soon"},
        {"kill": "n1", "every": 0.001},
        {"kill": "n1", "lasts": 1},
        {"kill": "n1", "every": 1, "lasts": 1},
    ],
    ids=str,
)
def test_during_refuses_what_makes_no_sense(arguments: dict[str, object]) -> None:
    cluster = object.__new__(ClusterUnderTest)  # nothing of it is needed to see that
    with pytest.raises(InvalidInput):
        ClusterUnderTest.during(cluster, **arguments)  # type: ignore[arg-type]
