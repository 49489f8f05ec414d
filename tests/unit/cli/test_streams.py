"""How `streams` splits its input and reads positions."""

from __future__ import annotations

import io
import os
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import click
import pytest

from zcluster.cli.work import streams
from zcluster.cli.work.streams import Appender, line_batches, parse_position
from zcluster.errors import InvalidInput, NoQuorum, TooLarge, Unknown


@pytest.mark.parametrize("chunk_bytes", [1, 3, 1000])
def test_only_the_newline_is_removed_from_a_raw_line(chunk_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "CHUNK_BYTES", chunk_bytes)
    monkeypatch.setattr(streams, "BATCH_RECORDS", 2)
    batches = list(line_batches(io.BytesIO(b"a\n\n b\r\n\xff\0\nlast"), 4, raw=True))
    assert [line for batch in batches for line in batch] == [b"a", b"", b" b\r", b"\xff\0", b"last"]
    assert {len(batch) for batch in batches} <= {1, 2}


@pytest.mark.parametrize("chunk_bytes", [1, 2, 1000])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("text", ["ü\n\na\rbc\n", "ü\r\n\r\na\rbc\r\n", "ü\r\n\na\rbc"])
def test_text_gives_the_same_lines_however_it_was_saved(
    text: str, encoding: str, chunk_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "CHUNK_BYTES", chunk_bytes)
    batches = line_batches(io.BytesIO(text.encode(encoding)), 4)
    assert [line for batch in batches for line in batch] == ["ü".encode(), b"", b"a\rbc"]


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("text", ["\ufeffa\n", "a\n", "茶\n茶\n"])
def test_wide_text_is_refused_before_any_line(encoding: str, text: str) -> None:
    with pytest.raises(InvalidInput, match=r"line [12] of the input has a NUL.*iconv"):
        next(line_batches(io.BytesIO(text.encode(encoding)), 100))


@pytest.mark.parametrize(("data", "lines"), [(b"", []), (b"\xef\xbb\xbf", []), (b"caf\xe9", [[b"caf\xe9"]])])
def test_other_bytes_are_passed_on(data: bytes, lines: list[list[bytes]]) -> None:
    assert list(line_batches(io.BytesIO(data), 100)) == lines


def test_lines_that_end_with_cr_alone_are_not_taken_for_one() -> None:
    with pytest.raises(InvalidInput, match="CR alone"):
        next(line_batches(io.BytesIO(b"a\rb\r"), 100))


@pytest.mark.parametrize(("error", "in_doubt"), [(KeyboardInterrupt, True), (Unknown, True), (NoQuorum, False)])
def test_lines_whose_append_has_no_answer_are_named(error: type[BaseException], in_doubt: bool) -> None:
    appender = Appender(Mock(append_all=Mock(side_effect=[range(2), error])), None, False, None, 10)
    appender.append([b"a", b"b"])
    with pytest.raises(error):
        appender.append([b"c", b"d", b"e"])
    assert "the first 2 lines had been appended" in appender.progress_text()
    assert ("the next 3 lines may have been" in appender.progress_text()) == in_doubt


def test_lines_are_yielded_while_the_pipe_stays_open() -> None:
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as source, open(write_end, "wb", buffering=0) as sink:
        sink.write(b"one\ntw")
        assert next(line_batches(source, 100)) == [b"one"]


@pytest.mark.parametrize("rest", [b"", b"\nlater\n"])
def test_a_long_line_is_refused_after_the_lines_before_it(rest: bytes) -> None:
    batches = line_batches(io.BytesIO(b"a\nb\n" + b"x" * 6 + rest), 5)
    assert next(batches) == [b"a", b"b"]
    with pytest.raises(TooLarge, match="line 3 "):
        next(batches)


def test_positions() -> None:
    assert [parse_position(text) for text in ("start", "end", "0", "20300131")] == ["start", "end", 0, 20300131]
    assert parse_position("2030-01-31T09:00Z") == datetime(2030, 1, 31, 9, tzinfo=UTC)
    before = datetime.now(UTC)
    age = parse_position("90m")
    assert isinstance(age, datetime) and before <= age + timedelta(minutes=90) <= datetime.now(UTC)


@pytest.mark.parametrize("text", ["", "-1", "1.5", "yesterday", "9" * 30, "2030-13-01", "0001-01-01T00:00+23:00"])
def test_a_wrong_position_is_a_usage_error(text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a position"):
        parse_position(text)
