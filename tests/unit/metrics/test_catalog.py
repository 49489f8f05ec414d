"""The Grafana dashboard names the metrics that exist."""

from __future__ import annotations

import json

from examples.grafana import make_board


def test_board_is_what_its_program_makes_and_asks_for_metrics_that_exist() -> None:
    board = json.loads(make_board.BOARD.read_text())
    assert board == make_board.make_board()
    assert make_board.unknown_metrics(board) == set()


def test_a_query_for_a_metric_that_is_gone_is_found() -> None:
    board = make_board.make_board()
    board["panels"][0]["targets"][0]["expr"] = "rate(zcluster_tasks{}[1m])"  # without _total there is none
    assert make_board.unknown_metrics(board) == {"zcluster_tasks"}
