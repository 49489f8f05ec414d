"""examples/search, deployed and served as its docstrings say, with the real model."""

from __future__ import annotations

import importlib.util
import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

import httpx
import pytest

from tests.e2e.cli.commands import z, z_json

EXAMPLE = Path(__file__).parents[3] / "examples" / "search"
CAT, RATES, KITTEN = "The cat sleeps on the sofa", "The bank has raised its interest rates", "A kitten naps in a chair"


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip unless the model and its libraries can be had. A child fetches it, so this process starts no threads."""
    monkeypatch.setenv("HF_HUB_ETAG_TIMEOUT", "300")  # httpcore2 overflows if the environment has a timeout of years
    for name in ("onnxruntime", "tokenizers", "huggingface_hub", "uvicorn"):
        if importlib.util.find_spec(name) is None:
            pytest.skip(f"{name} is not installed; see the extra search-example")
    fetch = "import notes; notes.model_file('tokenizer.json'); notes.model_file('onnx/model.onnx')"
    done = subprocess.run([sys.executable, "-c", fetch], cwd=EXAMPLE, capture_output=True, text=True, check=False)
    if done.returncode and "huggingface_hub" in done.stderr:
        pytest.skip(f"the model cannot be fetched: {done.stderr.splitlines()[-1]}")
    assert done.returncode == 0, done.stderr


@contextmanager
def front() -> Iterator[httpx.Client]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address, descriptor = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
        command = [sys.executable, "-m", "uvicorn", "front:app", "--fd", str(descriptor)]
        server = subprocess.Popen([*command, "--timeout-graceful-shutdown", "2"], pass_fds=[descriptor])
    with server, httpx.Client(base_url=address, timeout=120, trust_env=False) as web:
        try:
            yield web
        finally:
            server.terminate()


def read_events(web: httpx.Client, count: int, headers: dict[str, str]) -> list[dict[str, str]]:
    with web.stream("GET", "/events", headers=headers) as response:
        data = (line.removeprefix("data:") for line in response.iter_lines() if line.startswith("data:"))
        return [json.loads(text) for text in islice(data, count)]


def test_notes_are_found_by_meaning_and_announced_once(model: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(EXAMPLE)
    z("up", "--nodes", "1", "--workers", "1")
    try:
        deployed = z_json("deploy", "notes", "--timeout", "10m")
        assert (deployed["functions"], deployed["services"], deployed["warnings"]) == (
            ["notes:index"],
            ["Embedder"],
            [],
        )
        with front() as web:
            for text in (CAT, RATES):
                assert web.post("/notes", json={"text": text}).status_code == 202
            assert {event["text"] for event in read_events(web, 2, {})} == {CAT, RATES}
            assert web.get("/search", params={"q": "pets"}).json() == [CAT, RATES]

            with web.stream("GET", "/events") as response:
                ids = (line.removeprefix("id:").strip() for line in response.iter_lines() if line.startswith("id:"))
                _, last_id = islice(ids, 2)

            z("deploy", "notes")
            web.post("/notes", json={"text": KITTEN})
            assert read_events(web, 1, {"Last-Event-ID": last_id}) == [{"text": KITTEN, "related": CAT}]
            assert web.get("/search", params={"q": "money"}).json()[0] == RATES
    finally:
        z("down", "--purge", "--yes")
