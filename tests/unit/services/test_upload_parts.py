"""An upload's text is read in its charset, and its numbers as people type them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.unit.services.annotated_calls import Receiver, method_with, parameter
from zcluster.actors.connection import AS_UPLOAD, CallContext
from zcluster.services.http_calls import JSON_BYTES_MAX
from zcluster.services.upload_parts import needs_decoding
from zcluster.services.validation import RejectedCall

pytestmark = pytest.mark.parametrize("validate", [True, False])
WIDE = "tea".encode("utf-16-le")


@dataclass
class Source:
    title: str
    path: Path


def received(validate, annotation, *parts, charset="", is_file=False):
    label = charset if needs_decoding(charset) else ""
    context = CallContext(charsets={"value": [label] * len(parts)}, files=["value"] if is_file else [])
    receiver = Receiver(method_with(parameter("value", annotation)), validate)
    return receiver([], {"value": list(parts)}, AS_UPLOAD, context)["value"]


def test_numbers_are_read_as_people_type_them(validate):
    for text, number in {".5": 0.5, "-.5": -0.5, "5.": 5, "+1.5": 1.5, "01.5": 1.5, " 1E-2 ": 0.01}.items():
        assert received(validate, float, text) == number
    for text, number in {"08": 8, "+3": 3, "1e3": 1000, "3.0": 3, "9007199254740993.0": 9007199254740993}.items():
        assert repr(received(validate, int, text)) == repr(number)
    assert received(validate, list[int], "08", "+3") == [8, 3]
    assert received(validate, int | str, "08") == "08"
    for text in (".5", "1,000", "0x10", "1e999", "+", "."):
        with pytest.raises(RejectedCall):
            received(validate, int, text)


def test_text_is_decoded_and_bytes_stay_as_they_came(validate):
    for part, is_file in [(WIDE, True), (WIDE.decode(), False)]:
        assert received(validate, str, part, charset="utf-16le", is_file=is_file) == "tea"
        assert received(validate, list[str], part, charset="utf-16le", is_file=is_file) == ["tea"]
        assert received(validate, bytes, part, charset="utf-16le", is_file=is_file) == WIDE
        assert received(validate, Any, part, charset="utf-16le", is_file=is_file) == (WIDE if is_file else "tea")
    assert received(validate, dict[str, int], b'{"\xe9": 1}', charset="latin1", is_file=True) == {"é": 1}
    for charset in ("us-ascii", "iso-8859-1", "windows-1252", "binary", "punycode"):
        assert received(validate, str, "é", charset=charset) == "é"


@pytest.mark.parametrize("charset", ["", "unheard-of", "utf-16le"])
def test_undecodable_text_is_rejected_for_its_charset(validate, charset):
    with pytest.raises(RejectedCall) as rejected:
        received(validate, str, b"\xff", charset=charset, is_file=True)
    assert "charset" in rejected.value.detail


def test_a_file_with_a_charset_fills_no_path(validate):
    for annotation, content in [(Path, b"/a"), (Source, b'{"title": "", "path": "/a"}')]:
        with pytest.raises(RejectedCall):
            received(validate, annotation, content, charset="latin1", is_file=True)


@pytest.mark.medium
def test_the_limits_of_json_hold_inside_a_form(validate):
    def nested(depth):
        return "[" * depth + "]" * depth

    take = Receiver(method_with(parameter("first", dict), parameter("second", dict)), validate)

    def send(first, second="{}"):
        return take([], {"first": [first], "second": [second]}, AS_UPLOAD)

    half = "{}" + " " * (JSON_BYTES_MAX // 2 - 2)
    assert send(half, half) == {"first": {}, "second": {}}
    assert send(f'{{"a": {nested(63)}}}')
    assert received(validate, str, nested(65)) == nested(65)
    for arguments, reason in [((half, half + " "), "in all"), ((f'{{"a": {nested(64)}}}',), "64 levels")]:
        with pytest.raises(RejectedCall) as rejected:
            send(*arguments)
        assert reason in rejected.value.detail
