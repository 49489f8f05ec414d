"""The manual and the Grafana dashboard name the metrics that exist."""

from __future__ import annotations

import json
import re
from pathlib import Path

from examples.grafana import make_board
from zcluster.metrics.catalog import METRICS, sample_names

PAGE = (Path(__file__).parents[3] / "docs" / "reference" / "metrics.md").read_text()


def test_manual_lists_every_metric() -> None:
    told = re.findall(r"^\| `(zcluster_\w+)(?:\{(.*)\})?` \| (.+) \|$", PAGE, re.MULTILINE)
    assert told == [(sample_names(name)[0], ",".join(metric.labels), metric.help) for name, metric in METRICS.items()]


def test_board_is_what_its_program_makes_and_asks_for_metrics_that_exist() -> None:
    board = json.loads(make_board.BOARD.read_text())
    assert board == make_board.make_board()
    assert make_board.unknown_metrics(board) == set()


def test_a_query_for_a_metric_that_is_gone_is_found() -> None:
    board = make_board.make_board()
    board["panels"][0]["targets"][0]["expr"] = "rate(zcluster_tasks{}[1m])"  # without _total there is none
    assert make_board.unknown_metrics(board) == {"zcluster_tasks"}
