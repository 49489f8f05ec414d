"""Problem codes are rendered as readable messages."""

from __future__ import annotations

import doctest
from collections import defaultdict

import pytest

from zcluster.base import problems as status
from zcluster.base.problems import CHANGE_STEPS, FIRST, PROBLEMS, ChangeStep, Failure, Fix, Problem, text


def test_examples_in_docstrings() -> None:
    assert doctest.testmod(status).failed == 0


@pytest.mark.parametrize("kind", [Problem, ChangeStep])
def test_what_a_newer_process_says_is_shown(kind: type[Problem | ChangeStep]) -> None:
    assert text(kind("on_fire", ("n1",), {"degrees": 900})) == "on fire: n1, degrees 900"
    assert text(kind("no_leader")) == "no leader", "which lacks a fact"


def test_arguments_can_be_pasted() -> None:
    assert text(Fix("backup", ("my file",))) == "zcluster backup 'my file'"


def test_a_failure_without_a_class_is_all_reason() -> None:
    assert Failure.parse("DataLost: /d: gone") == Failure("DataLost", "/d: gone")
    assert Failure.parse("its disk failed: no space") == Failure("", "its disk failed: no space")


def test_each_template_is_filled() -> None:
    facts = defaultdict(lambda: 1)
    for template in (*PROBLEMS.values(), *CHANGE_STEPS.values(), *FIRST.values()):
        assert "{" not in template.format_map(facts)
