"""Over HTTP, a service takes files and its module's own types, and reports its own errors."""

from __future__ import annotations

import asyncio
import http.client
import os
import pickle
import re
import shutil
import subprocess
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import psutil
import pytest

import zcluster
from tests.e2e.gateway.calling import free_port, needs_gateway
from tests.e2e.gateway.nginx import MANUAL
from tests.polling import until
from zcluster.admin.deploying.deploy import deploy
from zcluster.gateway import app
from zcluster.jobs.model.shell_arguments import ShellArgument
from zcluster.services.records import FIGURES, ServiceFigures, decode_all

pytestmark = needs_gateway
LIMIT = 5 << 20
BYTES = "application/octet-stream"
LABEL = "/services/Vision/label"
PICTURE = b"\x89PNG\r\n" + bytes(range(256))


@pytest.fixture(scope="module")
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=1, gateway=free_port(), upload_bytes_max=LIMIT) as cluster:
        deploy(cluster, "vision", directory=Path(__file__).parent)
        yield cluster


def form(**fields):
    """Return the arguments with which a `Caller` sends a form. Bytes are files, and a list is a repeated field."""
    parts = []
    for name, values in fields.items():
        for value in values if isinstance(values, list) else [values]:
            parts.append((name, ("a.png" if isinstance(value, bytes) else None, value)))
    request = httpx.Request("POST", "/", files=parts)
    return {"body": request.read(), "content_type": request.headers["content-type"]}


@pytest.mark.parametrize("method", ["one", "batch", "items"])
@pytest.mark.parametrize("service", ["Vision", "AsyncVision"])
def test_own_classes_and_errors_work_in_each_kind_of_method(call, service, method):
    path = f"/services/{service}/{method}?collect=true"
    expected = {"width": 4, "day": "2031-05-01"}
    if method == "items":
        expected = [expected]
    assert call("POST", path, {"args": [{"width": 2, "day": "2031-05-06"}]}).json == {"result": expected}
    assert call("POST", path, **form(box='{"width": 2, "day": "2031-05-06"}')).json == {"result": expected}
    for width, status, text in [(101, 422, "TooWide: 101 is"), (13, 500, "LensBroken")]:
        answer = call("POST", path, {"kwargs": {"box": {"width": width}}})
        assert answer.problem == (status, "ServiceFailed")
        assert text in answer.json["detail"]


@pytest.mark.parametrize("method", ["one", "batch", "items"])
def test_a_service_rejects_a_call_before_each_kind_of_method(cluster, call, method):
    path = f"/services/StrictVision/{method}"
    assert '{"width":4,' in call("POST", path, {"args": [{"width": "2"}]}).body.decode()
    for request in [{"body": {"args": [{"width": "open-sesame"}]}}, form(box='{"width": "open-sesame"}'), {}]:
        answer = call("POST", path, **request)
        assert (answer.problem, answer.json["outcome"]) == ((422, "WrongType"), "not_applied")
        assert "the argument 'box'" in answer.json["detail"]

    def log():
        return "".join(file.read_text() for file in Path(cluster.directory, "logs").glob("*.log"))

    until(lambda: f"StrictVision.{method}() raised RejectedCall" in log())
    assert "open-sesame" not in log()


def test_the_option_validate_decides_what_a_method_gets(client, call):
    assert call("POST", "/services/StrictVision/scale", {"args": ["12", 3]}).json == {"result": 36}
    assert client.service("StrictVision").scale("12", 3).result() == "121212"
    assert call("POST", "/services/StrictVision/label", **form(picture=b"", top="")).json == {"result": [0, 1]}
    assert call("POST", "/services/StrictVision/label", **form(picture=b"", top="-5")).status == 422
    for box in ({"width": 2}, 7):
        answer = call("POST", "/services/PlainVision/one", {"args": [box]})
        assert answer.json["result"] == repr(box)


def test_the_shell_learns_why_its_call_is_rejected(client):
    rejected = client.service("StrictVision").scale(ShellArgument("x", "x"), ShellArgument(3, "3"))
    with pytest.raises(zcluster.WrongType, match="was not called: the argument 'factor' does not match"):
        rejected.result()


def test_the_real_error_is_logged_with_its_traceback(cluster, call):
    assert call("POST", "/services/Vision/one", {"args": [{"width": 13}]}).json["error_type"] == "LensBroken"
    logs = Path(cluster.directory, "logs")
    until(lambda: any('raise LensBroken("cracked")' in log.read_text() for log in logs.glob("*.log")))


def test_a_pydantic_model_is_validated_and_returned(call):
    photo = {"stars": 1, "source": "https://example.org/"}
    answer = call("POST", "/services/Vision/rate", {"args": [photo]})
    assert answer.json == {"result": {**photo, "stars": 2, "path": "a.png"}}
    answer = call("POST", "/services/Vision/rate", {"args": [{**photo, "stars": 0}]})
    assert answer.status == 422
    assert "stars: Input should be greater than 0" in answer.json["detail"]


@pytest.mark.parametrize(
    "media_type", ["application/x-www-form-urlencoded", "text/plain", BYTES, "multipart/form-data"]
)
def test_without_validation_json_arrives_as_it_came(call, media_type):
    args = ["many", 3, {"size": 1, "other": 2}, {"height": 2**70}, "dGVh"]
    answer = call("POST", "/services/PlainVision/loosely", {"args": args}, content_type=media_type)
    assert answer.json["result"] == repr(args)


def test_a_returned_argument_has_its_default_fields(call):
    answer = call("POST", "/services/Vision/same", {"args": [{"width": 1}]})
    assert answer.json == {"result": {"width": 1, "day": "2030-01-02"}}


def test_a_browsers_form_with_blank_inputs_and_a_checkbox(call):
    request = form(picture=b"", top="", title="", is_public="on")
    request["body"] = request["body"].replace(b"a.png", b"")
    assert call("POST", "/services/Vision/optional", **request).json == {"result": [None, 1, "", True]}


def test_results_that_cannot_be_sent_are_errors(call):
    answer = call("POST", "/services/Vision/opaque")
    assert (answer.problem, answer.json["outcome"]) == ((502, "WrongType"), "applied")
    assert call("POST", "/services/Vision/endless?collect=true").problem == (400, "TooLarge")


@pytest.mark.parametrize("content", [PICTURE, b"", b'{"args": [1]}', pickle.dumps(Path("a"))], ids=len)
def test_a_file_comes_and_goes_unchanged(call, content):
    assert call("POST", "/services/Vision/mirror?file=true", content, accept=BYTES).body == content[::-1]
    assert call("POST", "/services/Vision/mirror", **form(picture=content), accept=BYTES).body == content[::-1]


@pytest.mark.parametrize("pictures", [[b"1"], [b"1", b"\xff"]], ids=len)
def test_the_fields_of_a_form_follow_the_annotations(call, pictures):
    fields = form(pictures=pictures, title="1984", box=b'{"width": 3}', is_public="false", note="7")
    assert call("POST", "/services/Vision/album", **fields).json["result"] == repr([pictures, "1984", 3, False, "7"])


def test_bad_uploads_are_refused_before_the_call(call):
    whole = form(picture=PICTURE)
    unchosen = whole["body"].partition(PICTURE)[0].replace(b"a.png", b"") + b"\r\n"
    for status, request in [
        (422, form(picture=PICTURE, top="many")),
        (422, form(picture=[PICTURE, PICTURE])),
        (400, {**whole, "body": whole["body"][:-20]}),
        (400, {**whole, "body": PICTURE}),
        (400, {**whole, "content_type": "multipart/form-data"}),
        (400, {"body": PICTURE}),
        (413, form(picture=["x"] * 1_001)),
        (413, {**whole, "body": unchosen * 1_000 + whole["body"]}),
        (413, {"body": bytes(LIMIT + 1), "content_type": BYTES}),
    ]:
        answer = call("POST", LABEL, **request)
        assert (answer.status, answer.json["outcome"]) == (status, "not_applied"), answer


def test_a_gateways_own_limit_holds_for_a_body_of_unknown_length(client, call):
    async def upload(size):
        async def chunks():
            for _ in range(size):
                yield b"x"

        transport = httpx.ASGITransport(app(client, upload_bytes_max=10))
        headers = {"authorization": f"Bearer {call.token}", "content-type": BYTES}
        async with httpx.AsyncClient(transport=transport, base_url="http://gateway/v1", headers=headers) as web:
            return (await web.post(LABEL, content=chunks())).status_code

    assert [asyncio.run(upload(size)) for size in (10, 11)] == [200, 413]


def test_many_uploads_take_bounded_memory(cluster, call):
    process = psutil.Process(cluster.status()["gateway"]["pid"])
    whole = form(picture=os.urandom(LIMIT - 1_000))
    requests = [(200, whole), (200, {**whole, "content_type": BYTES}), (400, {**whole, "body": whole["body"][:-20]})]

    def upload(number):
        status, request = requests[number % 3]
        assert call("POST", LABEL, **request).status in (status, 429)
        return process.memory_info().rss

    before = upload(0)
    with ThreadPoolExecutor(60) as threads:
        assert max(threads.map(upload, range(60))) - before < 35 * LIMIT


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_the_uploads_of_the_manual(call, tmp_path):
    (tmp_path / "cat.png").write_bytes(PICTURE)
    script = "\n".join(re.findall(r"^curl .*cat\.png.*$", MANUAL.read_text(), re.MULTILINE))
    variables = {"URL": f"http://127.0.0.1:{call.port}/v1", "AUTH": f"Authorization: Bearer {call.token}"}
    environment = {**os.environ, **variables, "no_proxy": "*"}
    output = subprocess.check_output(["bash", "-ec", script], cwd=tmp_path, env=environment, timeout=120)
    assert output == b'{"result":[%d,1]}{"result":[%d,3]}' % (zlib.crc32(PICTURE), zlib.crc32(PICTURE))


# -- chosen answers ---------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("service", ["Album", "AsyncAlbum"])
@pytest.mark.parametrize("method", ["one", "batch", "items?collect=true"])
def test_each_kind_of_method_chooses_its_answer_or_refuses(call, service, method):
    path = f"/services/{service}/{method}"
    answer = call("POST", path, {"args": ["tea"]})
    assert (answer.status, answer.body, answer.headers["location"]) == (201, b"tea", "tea")
    assert answer.headers["content-type"] == "text/csv; charset=utf-8"
    assert answer.headers["x-content-type-options"] == "nosniff"
    answer = call("POST", path, {"args": ["nothing"]})
    assert (answer.problem, answer.json["detail"]) == ((404, "Refused"), "no nothing in /photos")
    assert answer.headers["x-reason"] == "missing"
    answer = call("POST", path, {"args": ["tea\r\nSet-Cookie: a=b"]})
    assert (answer.status, answer.headers["set-cookie"]) == (500, None)


def test_a_refusal_is_neither_logged_nor_counted_as_an_error(cluster, client, call):
    assert call("POST", "/services/Album/refuse", {"args": [499]}).problem == (499, "Refused")
    with pytest.raises(zcluster.HTTPException) as refused:
        client.service("Album").refuse(409).result()
    assert refused.value.status_code == 409
    assert call("POST", "/services/Album/refuse", {"args": [503]}).problem == (503, "ServiceFailed")

    def counts():
        figures = decode_all(client.kv.list(FIGURES).values(), ServiceFigures)
        methods = [one.methods["refuse"] for one in figures if "refuse" in one.methods]
        return [(method.counts.calls, method.counts.errors) for method in methods]

    def log():
        return "".join(file.read_text() for file in Path(cluster.directory, "logs").glob("*.log"))

    until(lambda: counts() == [(3, 1)] and "HTTPException: 503" in log())
    assert log().count("Album.refuse() raised") == 1


def test_a_python_caller_gets_the_response(client):
    assert client.service("Album").one("tea").result() == zcluster.Response("tea", 201, {"Location": "tea"}, "text/csv")


@pytest.mark.parametrize("status", [202, 204, 304])
def test_an_answer_may_have_no_body(call, status):
    answer = call("POST", "/services/Album/answer", {"kwargs": {"status_code": status}})
    assert (answer.status, answer.body, answer.headers["content-type"]) == (status, b"", None)
    assert answer.headers["content-length"] == ("0" if status == 202 else None)


def test_a_generator_continues_the_body_of_its_response(call):
    def stream(*items):
        return call("POST", "/services/Album/stream?collect=true", {"args": items})

    answer = stream({"content": "é,", "media_type": "text/csv; charset=latin-1"}, "è\n", None)
    assert answer.body == b"\xe9,\xe8\n"
    assert stream({"media_type": "application/x-ndjson"}, [1]).body == b"[1]\n"
    assert stream({"status_code": 204}).status == 204
    assert stream({"status_code": 204}, "more").problem == (502, "WrongType")
    assert stream("first", {"status_code": 201}).problem == (502, "WrongType")
    for spoiler in ("fail", {}, [1]):
        with pytest.raises(http.client.IncompleteRead):
            stream({"content": "a"}, spoiler)


def test_events_wait_for_a_refusal_but_other_errors_remain_events(client, call, monkeypatch):
    monkeypatch.setattr("zcluster.gateway.services.FIRST_ITEM_S", 3600)

    async def post(path, *args):
        headers = {"authorization": f"Bearer {call.token}"}
        async with httpx.AsyncClient(transport=httpx.ASGITransport(gateway), headers=headers) as session:
            return await session.post(f"http://gateway/v1/services/{path}", json={"args": args})

    async def check():
        for service in ("Album", "AsyncAlbum"):
            assert (await post(f"{service}/items", "nothing")).status_code == 404
            assert (await post(f"{service}/items", "tea")).status_code == 201
        failed = await post("Album/stream", "fail")
        assert (failed.status_code, failed.text.splitlines()[0]) == (200, "event: error")

    gateway = app(client)
    asyncio.run(check())


def test_a_slow_generator_gets_its_head_first_and_refuses_in_an_event(call, tmp_path):
    with call.events("/services/Album/slow", {"args": [str(tmp_path / "go")]}, "POST") as events:
        (tmp_path / "go").touch()
        (event,) = events
    assert (event.name, event.data["status"], event.data["code"]) == ("error", 404, "Refused")


# -- Accept and charsets ----------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("accept", "is_raw"),
    [
        (f"application/json;q=0.5, {BYTES.upper()}", True),
        (f"{BYTES}, */*", True),
        (f"{BYTES};q=0, */*", False),
        (f"{BYTES}, application/json", False),
        ("text/html", False),
    ],
)
def test_bytes_are_sent_raw_if_the_caller_prefers_that(call, accept, is_raw):
    answer = call("POST", "/services/Vision/mirror", b"aet", content_type=BYTES, accept=accept)
    assert answer.body == (b"tea" if is_raw else b'{"result":"tea"}')


def test_the_charset_of_a_body_a_part_or_a_form_reaches_the_replica(call):
    def caption(*parts):
        request = httpx.Request("POST", "/", files=parts)
        return call("POST", "/services/Album/caption", request.read(), content_type=request.headers["content-type"])

    wide = "text/csv; charset=UTF-16LE"
    answers = [
        call("POST", "/services/Album/caption", "é".encode("utf-16-le"), content_type=wide),
        caption(("text", ("a.csv", "é".encode("utf-16-le"), wide))),
        caption(("text", (None, b"\xe9", "text/plain; charset=ISO-8859-1"))),
        caption(("_charset_", (None, "windows-1252")), ("text", (None, b"\xe9"))),
    ]
    assert [one.json for one in answers] == [{"result": "é"}] * 4
    assert call("POST", "/services/Vision/mirror", b"\xe9\0", content_type=wide, accept=BYTES).body == b"\0\xe9"


def test_a_methods_cache_control_replaces_the_default(call):
    for headers, expected in [({"Cache-Control": "max-age=5"}, "max-age=5"), ({}, "no-store")]:
        answer = call("POST", "/services/Album/answer", {"kwargs": {"headers": headers}})
        assert answer.headers.get_all("cache-control") == [expected]
