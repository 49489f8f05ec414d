"""Arguments far beyond any real one are refused before work is spent on them, in a message that can be read."""

from __future__ import annotations

from concurrent.futures import ALL_COMPLETED, Future
from threading import Timer

import pytest

import zcluster
from zcluster.client.kv.operations import OperationBuilder, checked_range, checked_watch
from zcluster.config import Settings
from zcluster.errors import InvalidInput, TooLarge
from zcluster.jobs import values
from zcluster.jobs.model.request import Options, Template
from zcluster.tasks.client import completion
from zcluster.tasks.options import apply_options
from zcluster.tasks.protocol import DEFAULT

LONG = "x" * 200_000


@pytest.mark.parametrize(
    "call",
    [
        lambda: checked_range(LONG, None, None),
        lambda: checked_range("", LONG, None),
        lambda: checked_watch(LONG, None, False),
        lambda: OperationBuilder(Settings()).count(LONG),
        lambda: OperationBuilder(Settings()).delete_prefix(LONG),
        lambda: apply_options(DEFAULT, {"name": LONG}),
    ],
)
def test_a_long_text_is_refused_with_its_limit(call) -> None:
    with pytest.raises(TooLarge, match=r"at most [\d,]+ characters, not 200,000"):
        call()


def test_a_message_quotes_only_the_ends_of_a_long_argument() -> None:
    with pytest.raises(InvalidInput, match="output must be one of") as raised:
        apply_options(DEFAULT, {"output": LONG})
    assert len(str(raised.value)) < 1000


def test_a_wait_takes_an_infinite_timeout() -> None:
    future: Future[int] = Future()
    timer = Timer(0.01, future.set_result, [1])
    timer.start()
    assert completion.wait([future], float("inf"), ALL_COMPLETED) == ({future}, set())
    timer.join()


@zcluster.job
def load(rows):
    return len(rows)


def test_an_oversized_argument_of_a_job_is_not_compared_first(monkeypatch: pytest.MonkeyPatch) -> None:
    compared = []
    monkeypatch.setattr(values, "difference", lambda value, *_: compared.append(len(value)))
    template = Template(load, Options(), 100_000)
    template.make([[1] * 10], {})
    with pytest.raises(TooLarge, match="value_bytes_max is 100,000"):
        template.make([], {"rows": [1] * 100_001})
    assert compared == [10]
