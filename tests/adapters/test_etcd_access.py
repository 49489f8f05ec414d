"""The etcd client works with TLS, and with users whose rights are limited."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zcluster
from tests.adapters.certificates import certify
from tests.adapters.conftest import missing
from tests.adapters.etcd_nodes import EtcdNodes, administer
from zcluster.coordination import Lock

if reason := missing("etcd"):
    pytest.skip(reason, allow_module_level=True)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[EtcdNodes]:
    """Its user ada may use the keys below `ada/`, and those of the recipes."""
    with EtcdNodes(tmp_path, 1) as nodes:
        for name in ("root", "ada"):
            administer(nodes, "user/add", name=name, password="p@ss")
            administer(nodes, "role/add", name=name)
            administer(nodes, "user/grant", user=name, role=name)
        for stem in (b"ada", b"zcluster"):
            keys = {"key": b64encode(stem + b"/").decode(), "range_end": b64encode(stem + b"0").decode()}
            administer(nodes, "role/grant", name="ada", perm={"permType": "READWRITE", **keys})
        administer(nodes, "enable")
        yield nodes


def log_in(nodes: EtcdNodes, login: str = "ada:p%40ss@") -> zcluster.Client:
    return zcluster.connect(nodes.address.replace("//", f"//{login}"))


def end_tokens(nodes: EtcdNodes) -> None:
    """Invalidate the authentication tokens, as five idle minutes would."""
    token = administer(nodes, "authenticate", name="root", password="p@ss")["token"]
    administer(nodes, "user/changepw", token, name="ada", password="p@ss")


def test_callers_at_the_same_time_share_a_login(nodes: EtcdNodes) -> None:
    keys = [f"ada/{number}" for number in range(20)]

    async def read() -> list[bytes | None]:
        return await asyncio.gather(*map(client.aio.kv.get, keys))

    with log_in(nodes) as client, ThreadPoolExecutor(len(keys)) as threads:
        for value in (b"1", b"2"):
            list(threads.map(client.kv.put, keys, [value] * len(keys)))
            assert asyncio.run(read()) == [value] * len(keys)
            end_tokens(nodes)


def test_user_with_few_rights_watches_and_locks(nodes: EtcdNodes) -> None:
    with log_in(nodes) as client, client.kv.watch("ada/") as changes, Lock(client, "report"):
        revision = client.kv.put("ada/k", b"v")
        assert next(changes) == ("ada/k", b"v", revision)
        assert client.kv.revision() == revision
        with pytest.raises(zcluster.InvalidInput, match="does not permit"):
            client.kv.put("bob/k", b"")
        with pytest.raises(zcluster.InvalidInput, match="does not permit"):
            next(client.kv.watch("bob/"))


def test_watch_outlives_its_token(nodes: EtcdNodes) -> None:
    async def watch() -> None:
        revision = await client.aio.kv.put("ada/k", b"2")
        end_tokens(nodes)
        async with client.aio.kv.watch("ada/", since=revision - 1) as changes:
            assert (await anext(changes)).value == b"2"

    with log_in(nodes) as client:
        revision = client.kv.put("ada/k", b"1")
        end_tokens(nodes)
        with client.kv.watch("ada/", since=revision - 1) as changes:
            assert next(changes).value == b"1"
        asyncio.run(watch())


@pytest.mark.parametrize(("login", "advice"), [("", "NAME:PASSWORD"), ("ada:secret@", "name and password")])
def test_wrong_login_is_named(nodes: EtcdNodes, login: str, advice: str) -> None:
    with pytest.raises(zcluster.InvalidInput, match=advice) as caught, log_in(nodes, login) as client:
        client.kv.get("ada/k")
    assert "secret" not in str(caught.value)


def test_both_sides_of_tls_are_checked(tmp_path: Path) -> None:
    (server, server_key), (user, user_key) = certify(tmp_path / "server"), certify(tmp_path / "user")
    options = ["--cert-file", server, "--key-file", server_key, "--client-cert-auth", "--trusted-ca-file", user]
    with EtcdNodes(tmp_path, 1, *options, tls=f"ca={server}&cert={user}&key={user_key}") as nodes:
        with zcluster.connect(nodes.address) as client:
            client.kv.put("k", b"v")
            assert asyncio.run(client.aio.kv.get("k")) == b"v"
        for wrong in ("", f"?ca={server}", f"?ca={user}&cert={user}&key={user_key}"):
            with pytest.raises(zcluster.NotRunning, match="TLS"):
                zcluster.connect(nodes.address.partition("?")[0] + wrong)
