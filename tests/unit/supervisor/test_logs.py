"""The supervisor bounds the logs of its cluster."""

from __future__ import annotations

import json
import os
from contextlib import closing

from zcluster.supervisor import logs
from zcluster.system import run_files


def test_a_large_log_is_trimmed_but_its_older_part_is_left_alone(tmp_path, monkeypatch):
    rotate_log = run_files.rotate_log
    monkeypatch.setattr(run_files, "rotate_log", lambda path: rotate_log(path, 1000))
    for name, size_bytes in {"n1.log": 1001, "n2.log": 1000, "n2.log.1": 1001}.items():
        (tmp_path / name).write_bytes(b"x" * size_bytes)
    with closing(logs.Logs(tmp_path)) as kept:
        kept.bound(0)
    sizes = {path.name: os.path.getsize(path) for path in tmp_path.glob("n*")}
    assert sizes == {"n1.log": 0, "n1.log.1": 1000, "n2.log": 1000, "n2.log.1": 1001}
    event = json.loads((tmp_path / "events.jsonl").read_text())
    assert (event["event"], event["file"]) == ("log_trimmed", "n1.log")
