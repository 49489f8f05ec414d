"""A replica logs its errors at a bounded rate, and accounts for those that it leaves out."""

from __future__ import annotations

import io
import logging
from collections.abc import Callable, Iterator

import pytest

from tests.polling import until
from zcluster.base.text.log_records import IndentingFormatter
from zcluster.services import error_log
from zcluster.services.error_log import KINDS_MAX, PER_KIND_MAX, ErrorLog


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> Iterator[ErrorLog]:
    monkeypatch.setattr(error_log, "PERIOD_S", 3600)
    made = ErrorLog("Shop")
    yield made
    made.end_period()


def frequent(item: int) -> None:
    raise KeyError(item)


def rare(item: int) -> None:
    raise KeyError(item)


def wrapped_error(function: Callable[[int], None], item: int = 0) -> Exception:
    with pytest.raises(KeyError) as raised:
        function(item)
    error = ValueError(item)
    error.__cause__ = raised.value
    return error


def test_a_frequent_error_does_not_hide_a_rare_one(log: ErrorLog, caplog: pytest.LogCaptureFixture) -> None:
    for item in range(PER_KIND_MAX + 500):
        log.report("quote", wrapped_error(frequent, item))
    log.report("quote", wrapped_error(rare))
    assert (caplog.text.count("in frequent"), caplog.text.count("in rare")) == (PER_KIND_MAX, 1)
    log.end_period()
    assert "Shop.quote() raised ValueError 500 more times" in caplog.messages[-1]
    log.report("quote", wrapped_error(frequent))
    assert caplog.text.count("in frequent") == PER_KIND_MAX + 1


@pytest.mark.medium
def test_the_number_of_kinds_is_bounded(log: ErrorLog, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(2 * KINDS_MAX):
        log.report(f"method{number}", KeyError())
    assert len(caplog.records) == KINDS_MAX


def test_the_count_comes_without_a_further_error(
    log: ErrorLog, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(error_log, "PERIOD_S", 0)
    monkeypatch.setattr(error_log, "PER_KIND_MAX", 0)
    log.report("quote", KeyError())
    until(lambda: "1 more time;" in caplog.text)


FORGED = "tea\n2030-01-02T03:04:05.678 ERROR forged\rERROR forged\x1b[2J\u2028ERROR forged"


def with_note() -> Exception:
    error = KeyError()
    error.add_note(FORGED)
    return error


@pytest.mark.parametrize(
    "cause",
    [
        ValueError(FORGED),
        ValueError(f"Traceback (most recent call last):\n{FORGED}"),
        SyntaxError(FORGED, (FORGED, 1, 1, FORGED)),
        ExceptionGroup(FORGED, [ValueError(FORGED)]),
        with_note(),
    ],
    ids=["message", "remote", "syntax", "group", "note"],
)
def test_a_callers_text_begins_no_line(log: ErrorLog, caplog: pytest.LogCaptureFixture, cause: Exception) -> None:
    error = RuntimeError(FORGED)
    error.__cause__ = cause
    log.report("quote", error)
    error_log.LOGGER.warning("about %s", FORGED)
    text = "\n".join(map(IndentingFormatter().format, caplog.records))
    assert not [line for line in text.splitlines() if line.startswith(("2030", "ERROR"))]
    assert "\x1b" not in text
    assert "RuntimeError: tea\n    2030" in text
    assert caplog.records[0].exc_info[1] is error


def test_a_programs_formatter_gets_the_record_unchanged(log: ErrorLog, monkeypatch: pytest.MonkeyPatch) -> None:
    class Redacting(logging.Formatter):
        def formatException(self, ei):  # noqa: N802
            return super().formatException(ei).replace("hunter2", "***")

    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(Redacting())
    monkeypatch.setattr(error_log.LOGGER, "handlers", [handler])
    log.report("quote", OSError("hunter2"))
    error_log.LOGGER.warning("%s", "a\nb")
    assert handler.stream.getvalue() == "Shop.quote() raised OSError\nOSError: ***\na\nb\n"


def test_a_traceback_of_plain_messages_keeps_its_layout(log: ErrorLog, caplog: pytest.LogCaptureFixture) -> None:
    log.report("quote", wrapped_error(rare))
    assert IndentingFormatter().format(caplog.records[0]) == logging.Formatter().format(caplog.records[0])
