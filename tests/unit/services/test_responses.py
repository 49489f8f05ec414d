"""A method's `Response` and `HTTPException` are checked, encoded, and safe with a gateway of another release."""

from __future__ import annotations

import pickle
from datetime import date
from http import HTTPStatus

import pytest

from zcluster import HTTPException, InvalidInput, Response, WrongType
from zcluster.services.batching import Batch, BatchedMethod, Batching
from zcluster.services.http_calls import CallFailed, describe, sendable


class Missing(HTTPException):
    def __init__(self, *, name):
        super().__init__(HTTPStatus.NOT_FOUND, f"no {name}", {"X-Reason": "missing"})


@pytest.mark.parametrize(
    ("response", "media_type", "body"),
    [
        (Response(), "", b""),
        (Response(b"\xff"), "application/octet-stream", b"\xff"),
        (Response(b"\xff", media_type="text/csv"), "text/csv", b"\xff"),
        (Response("é"), "text/plain; charset=utf-8", b"\xc3\xa9"),
        (Response("é", media_type="text/html;charset=latin1"), "text/html;charset=latin1", b"\xe9"),
        (Response({"day": date(2030, 1, 2)}), "application/json", b'{"day":"2030-01-02"}'),
        (Response([], media_type="application/geo+json"), "application/geo+json", b"[]"),
    ],
)
def test_the_content_decides_the_body_and_the_default_type(response, media_type, body):
    assert sendable(response) == (200, {}, media_type, body)


@pytest.mark.parametrize(
    "options",
    [
        {"status_code": 101},
        {"status_code": 600},
        {"status_code": "200"},
        {"status_code": 204, "content": 0},
        {"media_type": "png"},
        {"media_type": "text/csv;\r\nA: b"},
        {"headers": {"A": "b\n"}},
        {"headers": {"A": "é"}},
        {"headers": {"A": 1}},
        {"headers": {"A: b\nC": "d"}},
        {"headers": {"Content-Length": "1"}},
        {"headers": {"A": "b" * 9000}},
    ],
)
def test_a_response_that_would_break_http_is_not_made(options):
    with pytest.raises((InvalidInput, WrongType)):
        Response(**options)


def test_headers_that_were_changed_later_are_checked_again():
    response = Response(headers={})
    response.headers["A"] = "b\r\nC: d"
    with pytest.raises(CallFailed, match="printable"):
        sendable(response)
    error = HTTPException(400)
    error.headers["A"] = "b\r\nC: d"
    assert describe(error).headers == {}


def test_a_subclass_of_the_exception_survives_pickling():
    copy = pickle.loads(pickle.dumps(Missing(name="tea")))
    assert (type(copy), str(copy), copy.headers) == (Missing, "404: no tea", {"x-reason": "missing"})


def test_an_older_gateway_can_read_a_refusal_as_bad_input():
    _, arguments, state = describe(Missing(name="tea")).__reduce__()
    assert arguments == ("bad_input", "Missing", "no tea")
    assert (type(state["status_code"]), state["status_code"]) == (int, 404)


def test_an_exception_among_the_results_refuses_one_item_without_a_repeat():
    batches = []
    refusal = HTTPException(400)

    def halve(numbers):
        batches.append(numbers)
        return [refusal if number % 2 else number // 2 for number in numbers]

    results = {}
    items = [(4,), (5,)]
    BatchedMethod(halve, "halve", Batching(2, 0)).run(Batch(items, items.__getitem__, results.__setitem__))
    assert (batches, results) == ([[4, 5]], {0: (2, None), 1: (None, refusal)})
