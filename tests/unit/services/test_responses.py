"""A method's `Response` and `HTTPException` are checked, encoded, and safe with a gateway of another release."""

from __future__ import annotations

import asyncio
import io
import pickle
from datetime import date
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import msgspec
import pytest
from starlette.requests import ClientDisconnect

from zcluster import HTTPException, InvalidInput, Response, WrongType
from zcluster.actors.connection import AS_JSON, AS_UPLOAD
from zcluster.gateway.sending import ABORT
from zcluster.gateway.services import _ChosenProblem, _send_body
from zcluster.services.batching import Batch, BatchedMethod, Batching
from zcluster.services.http_calls import CallFailed, HttpCall, Parameters, describe, sendable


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
        (Response("a", headers={"Content-Type": "text/csv"}), "text/csv; charset=utf-8", b"a"),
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


class Form:
    def plain(self, text): ...
    def named(self, text, _charset_): ...
    def open(self, **fields): ...


def streamed(response, *items):
    call = HttpCall(Parameters(Form(), "plain"), AS_JSON)
    return call.answer(response).body + b"".join(map(call.answer, items))


@pytest.mark.parametrize(
    ("content", "advice"),
    [(Path("/a"), "read the file"), (io.BytesIO(), "getvalue"), (iter([]), "yield the Response"), ([1], "encode it")],
)
def test_json_is_not_sent_under_another_media_type(content, advice):
    with pytest.raises(WrongType, match=advice):
        Response(content, media_type="image/png")
    with pytest.raises(CallFailed, match=advice):
        streamed(Response(media_type="text/csv"), content)


def test_the_items_of_a_body_follow_its_media_type():
    assert streamed(Response(media_type="text/csv"), "a", None, b"b") == b"ab"
    assert streamed(Response(media_type="application/x-ndjson"), [1], None) == b"[1]\nnull\n"
    wide = "text/csv; charset=utf-16"
    assert streamed(Response(media_type=wide), None, "a", "b") == "ab".encode("utf-16")
    assert streamed(Response("a", media_type=wide), "b") == "ab".encode("utf-16")


def test_a_body_that_is_cut_off_is_named_and_its_connection_aborted(caplog):
    abort = MagicMock()
    exchange = MagicMock(scope={ABORT: abort}, send=AsyncMock())
    exchange.unread.size_bytes = 0
    generator = SimpleNamespace(name="Shop", method="export", take=AsyncMock(return_value=sendable(Response())))
    with pytest.raises(ClientDisconnect):
        asyncio.run(_send_body(exchange, sendable(Response("a")), generator))
    assert "'Shop.export' is cut off" in caplog.text
    abort.assert_called_once()


def test_a_detail_may_be_any_json_value():
    def problem(detail):
        return msgspec.json.decode(_ChosenProblem(describe(HTTPException(404, detail))).response().body)

    assert problem({"a": "b" * 2000})["data"] == {"a": "b" * 2000}
    assert problem([1])["detail"] == "[1]"
    assert problem(None)["detail"] == "Not Found"
    assert "data" not in problem("text")


@pytest.mark.parametrize(
    "make",
    [
        lambda: Response(status_code=1),
        lambda: Response([1], media_type="image/png"),
        lambda: HTTPException(404, object()),
        lambda: HTTPException(404, headers={"A": 1}),
    ],
)
def test_a_faulty_answer_is_not_the_callers_fault(make):
    with pytest.raises((TypeError, ValueError)) as raised:
        make()
    assert describe(raised.value).reason == "error"


@pytest.mark.parametrize(("method", "expected"), [("plain", None), ("named", "UTF-8"), ("open", "UTF-8")])
def test_the_field_charset_reaches_a_method_that_can_take_it(method, expected):
    call = HttpCall(Parameters(Form(), method), AS_UPLOAD)
    _, fields = call.arguments([], {"text": ["a"], "_charset_": ["UTF-8"]})
    assert fields.get("_charset_") == expected


def test_a_subclass_of_the_exception_survives_pickling():
    copy = pickle.loads(pickle.dumps(Missing(name="tea")))
    assert (type(copy), str(copy), copy.headers) == (Missing, "404: no tea", {"x-reason": "missing"})


def test_a_gateway_of_0_12_0_can_read_a_refusal_as_bad_input():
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
