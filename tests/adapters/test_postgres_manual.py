"""The manual's programs for data and jobs, and the examples, run unchanged on a cluster with `up --kv postgresql://`."""

from __future__ import annotations

import pytest

import zcluster
from tests.e2e.manual.pages import ROOT, programs, run
from zcluster.admin import lifecycle

PROGRAMS = {
    **programs("docs/store.md"),
    **programs("docs/streams.md"),
    **programs("docs/jobs.md"),
    **programs("docs/workflows.md"),
    "feed": (ROOT / "examples" / "feed.py").read_text(),
    "shop": (ROOT / "examples" / "shop.py").read_text(),
}
PRELUDE = """\
from tests.adapters.postgres_cluster import replace_local_cluster
replace_local_cluster({directory!r}, {address!r})
"""


@pytest.mark.parametrize("name", PROGRAMS)
def test_program_runs_on_postgresql(name, postgres, tmp_path, monkeypatch):
    address, directory = postgres.address(), str(tmp_path / "home" / "shared")
    script = tmp_path / "program.py"
    script.write_text(PRELUDE.format(directory=directory, address=address) + PROGRAMS[name])
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=":")
    try:
        run(script, tmp_path)
    finally:
        lifecycle.down(directory, 0, purge=True)

    with zcluster.connect(address) as client:
        assert client.kv.revision() > 1 or client.streams(), "the program has not used PostgreSQL"
