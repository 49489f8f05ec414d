"""Hooks of `around` surround a consumer's batch and a service's call if they name them (docs/deploying.md)."""

import subprocess
import sys

import pytest

import zcluster
from tests.e2e.cli.commands import z
from tests.polling import until
from zcluster.jobs import around

SHOP = """
import contextvars
import zcluster
from zcluster.jobs import around

session = contextvars.ContextVar("session", default=None)
failures = []

@around
def for_jobs(run):
    assert run.id
    yield

@around("services")
def name_call(call):
    token = session.set(f"{call.service}.{call.method}")
    try:
        yield
    except ValueError:
        failures.append(call.method)
    finally:
        session.reset(token)

@around("services", "jobs")
@around("consumers")
async def commit_session(work):
    yield
    if hasattr(work, "partition") and any(record.value == b"bad" for record in work):
        raise ValueError("the commit has failed")

@zcluster.service
class Plain:
    def one(self):
        return session.get()

    def items(self):
        yield session.get()
        yield session.get()

    @zcluster.batched
    def each(self, texts):
        return [(int(text), session.get()) for text in texts]

    def failed(self):
        return failures

@zcluster.service
class Async:
    def one(self):
        return session.get()

    async def items(self):
        yield session.get()
        yield session.get()

    @zcluster.batched
    async def each(self, texts):
        return [(int(text), session.get()) for text in texts]

    async def failed(self):
        return failures

@zcluster.consumer("orders", group="plain", attempts=1, dead_letters="bad")
def plain(batch):
    batch.commit()

@zcluster.consumer("orders", group="async", attempts=1, dead_letters="bad")
async def asynchronous(batch):
    await batch.commit()
"""
IN_A_PROGRAM = """
import sys, zcluster
from zcluster.apps import application

with zcluster.connect(sys.argv[1]) as client, application.run(client, "shop"):
    print(client.service("Plain").one().result(60))
"""
BARE_HOOK = """
import zcluster
from zcluster.jobs import around

@around
def fresh_session(run):
    yield

@zcluster.consumer("other", group="other")
def consume(batch):
    pass
"""


def test_hooks_surround_batches_and_calls(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "bare.py").write_text(BARE_HOOK)
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
        directory = str(cluster.directory)
        program = [sys.executable, "-c", IN_A_PROGRAM, directory]
        assert subprocess.check_output(program, cwd=tmp_path, text=True, timeout=120) == "Plain.one\n"

        assert "@around" not in z("-c", directory, "deploy", "shop", cwd=tmp_path).stderr
        for name in ("Plain", "Async"):
            service = client.service(name)
            assert service.one().result(60) == f"{name}.one"
            assert list(service.items()) == [f"{name}.items"] * 2
            assert service.each("7").result(60) == (7, f"{name}.each")
            assert isinstance(service.each("seven").exception(60), ValueError)
            assert service.failed().result(60) == ["each"]

        orders = client.stream("orders")
        orders.append_all([b"good", b"bad", b"good"])
        until(lambda: not orders.group("plain").lag() and not orders.group("async").lag())
        assert [record.value for record in client.stream("bad").read()] == [b"bad"] * 2

        assert '@around("jobs", "consumers")' in z("-c", directory, "deploy", "bare", cwd=tmp_path).stderr


def test_an_unknown_kind_of_work_is_refused():
    with pytest.raises(zcluster.InvalidInput, match="not 'consumer'"):
        around("jobs", "consumer")
