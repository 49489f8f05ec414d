"""A process frees the data of a request when the request ends, however it ends.

The garbage collector counts objects, not bytes. If a reference cycle held such data, gigabytes could pile up before it
runs. So most of these tests look for any large value among the collector's garbage, in the process that does the work.
"""

from __future__ import annotations

import asyncio
import uuid
from pathlib import Path

import psutil
import pytest

import zcluster
import zcluster.objects
from tests import memory
from tests.e2e.gateway.calling import EVERYTHING, free_port, needs_gateway, new_caller
from tests.e2e.memory import bulky
from tests.e2e.memory.bulky import large
from tests.polling import until
from zcluster.admin.deploying.deploy import deploy

pytestmark = needs_gateway
ROOT = Path(__file__).parents[3]
FORM = "multipart/form-data; boundary=end"


@pytest.fixture(scope="module")
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=1, gateway=free_port()) as cluster:
        deploy(cluster, "bulky", directory=Path(__file__).parent, paths=[ROOT])
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.connect() as client:
        client.kv.put("text", b"no number")
        yield client


@pytest.fixture
def watched():
    """Watch the garbage of this process."""
    memory.watch_garbage()
    yield
    memory.large_garbage()


def fails(function, *args, **kwargs):
    """Return the name of the exception. `pytest.raises` would keep it in a cycle of its own."""
    try:
        function(*args, **kwargs)
    except Exception as error:
        return type(error).__name__
    return None


def text():
    return large().hex()


# -- the gateway ------------------------------------------------------------------------------------------------------
def write_over_http(call, *, with_receipts):
    def status(method, path, body, **headers):
        if with_receipts:
            headers["idempotency_key"] = uuid.uuid4().hex
        return call(method, path, body, **headers).status

    put = {"op": "put", "key": "value", "value": text()}
    assert status("PUT", "/kv/value", large()) == 200
    assert status("PUT", "/kv/value", large(), if_none_match="*") == 412
    assert status("POST", "/transactions", {"then": [put]}) == 200
    assert status("POST", "/transactions", {"then": [put, {"op": "increment", "key": "text"}]}) == 400
    assert status("POST", "/streams/values", large()) == 200
    assert status("POST", "/streams/values?expect=0", large()) == 409
    assert status("POST", "/jobs", {"function": "absent:job", "args": [text()]}) == 202
    assert status("POST", "/jobs/absent/messages/name", text()) == 404


def call_services_over_http(call):
    def status(method, body, **headers):
        return call("POST", f"/services/Bulky/{method}", body, **headers).status

    arguments = {"args": [text()]}
    assert status("same", arguments) == 200
    assert status("refuse", arguments) == 422
    assert status("break_off", arguments) == 200
    assert status("break_off?collect=true", arguments) == 422
    assert status("absent", arguments) == 404
    assert status("size", large(), content_type="image/png") == 200
    field = b'--end\r\nContent-Disposition: form-data; name="value"\r\n\r\n' + text().encode()
    assert status("same", field + b"\r\n--end--\r\n", content_type=FORM) == 200
    assert status("same", field, content_type=FORM) == 400


def test_gateway_leaves_no_cycles(client, watched):
    pytest.importorskip("fastapi")
    from tests.adapters.mounted_gateway import mounted

    with mounted(client) as call:
        write_over_http(call, with_receipts=False)
        write_over_http(call, with_receipts=True)
        call_services_over_http(call)
        with call.events("/services/Bulky/endless", {"args": [text(), "left"]}, method="POST") as events:
            next(events)
        until(lambda: client.kv.get("left"))
        assert call("GET", "/kv/value").status == 200
        assert memory.large_garbage() == {}


def test_many_large_requests_take_bounded_memory(cluster, client):
    call = new_caller(client, cluster.spec.settings.gateway, write=EVERYTHING)
    value = bytes(500_000)

    def work():
        assert call("PUT", "/kv/value", value).status == 200
        assert call("POST", "/services/Bulky/size", value, content_type="image/png").status == 200
        assert client.submit(len, value).result() == len(value)

    work()
    replica = cluster.nodes["n1"].pid  # it keeps recent changes; see `test_log_memory`
    supervisor = psutil.Process(cluster.status()["gateway"]["pid"]).parent()
    processes = [process for process in supervisor.children(recursive=True) if process.pid != replica]
    before = {process: memory.peak_bytes(process.pid) for process in processes}
    for _ in range(100):
        work()
    for process in processes:
        assert memory.peak_bytes(process.pid) - before[process] < 50 * len(value), process.cmdline()


# -- clients ----------------------------------------------------------------------------------------------------------
def commit(kv, key):
    transaction = kv.transaction()
    transaction.put("value", large())
    transaction.increment(key)
    return transaction.commit()


def execute(kv, value):
    with kv.pipeline() as pipeline:
        pipeline.put("value", value)
        pipeline.increment("text")


def read_failure(kv, value):
    pipeline = kv.pipeline()
    failed = pipeline.increment("text")
    pipeline.execute()
    failed.result()


def read_all(start, *args):
    return list(start(*args))


def test_blocking_client_leaves_no_cycles(client, watched):
    assert commit(client.kv, "number")
    assert fails(commit, client.kv, "text") == "InvalidInput"
    assert fails(execute, client.kv, large()) == "InvalidInput"
    assert fails(read_failure, client.kv, large()) == "InvalidInput"
    assert fails(client.stream("values").append, large(), expect=1_000) == "Conflict"
    assert fails(read_all, client.map, bulky.refuse, [large()]) == "ValueError"
    assert fails(read_all, client.iterate, bulky.break_off, large()) == "ValueError"
    assert fails(read_all, client.service("Bulky").break_off, large()) == "ValueError"
    assert memory.large_garbage() == {}


def test_async_client_leaves_no_cycles(client, watched):
    async def fails_async(function, *args):
        try:
            await function(*args)
        except Exception as error:
            return type(error).__name__
        return None

    async def commit_async(key):
        transaction = client.aio.kv.transaction()
        transaction.put("value", large())
        transaction.increment(key)
        await transaction.commit()

    async def map_async(values):
        return [result async for result in client.aio.map(bulky.refuse, values)]

    async def main():
        assert await fails_async(commit_async, "number") is None
        assert await fails_async(commit_async, "text") == "InvalidInput"
        assert await fails_async(client.aio.submit, bulky.refuse, large()) == "ValueError"
        assert await fails_async(map_async, [large()]) == "ValueError"
        await asyncio.sleep(0)  # the loop holds the last future until the end of this turn

    asyncio.run(main())
    assert memory.large_garbage() == {}


def test_loop_of_a_group_leaves_no_cycles(client, watched):
    stream = client.stream("grouped")
    stream.append(large())

    def handle(group):
        batch = group.next(60)
        with batch.transaction():
            bulky.refuse(batch[0].value)

    with stream.group("group") as group:
        assert fails(handle, group) == "ValueError"
        group.next(60).commit()
    assert memory.large_garbage() == {}


class Picky:
    def refuse(self, value):
        raise ValueError("refused")

    @zcluster.objects.reads
    def look(self, value):
        raise ValueError("refused")

    @zcluster.objects.reads
    def catch_up(self):
        pass


def test_copies_of_an_object_leave_no_cycles(client, watched):
    caller = zcluster.objects.Replicated(client, "picky", Picky)
    bystander = zcluster.objects.Replicated(client, "picky", Picky)
    bystander.catch_up()
    for _ in range(2):
        assert fails(caller.refuse, large()) == "ValueError"
        assert fails(caller.look, large()) == "ValueError"
    bystander.catch_up()
    assert memory.large_garbage() == {}


# -- processes that run a program's code ------------------------------------------------------------------------------
@pytest.mark.parametrize("name", ["failing", "failing_async", "workflow", "workflow_async"])
def test_job_leaves_no_cycles(client, name):
    client.jobs.enqueue("bulky:job_garbage", True).result(60)
    with pytest.raises(zcluster.JobFailed, match="refused"):
        client.jobs.enqueue(f"bulky:{name}", large()).result(60)
    assert client.jobs.enqueue("bulky:job_garbage", False).result(60) == {}


def test_cancelled_job_leaves_no_cycles(client):
    client.jobs.enqueue("bulky:overlapping", True).result(60)
    job = client.jobs.enqueue("bulky:overlapping", large())
    until(lambda: client.kv.get("overlapping"))
    assert job.cancel(running=True)
    until(lambda: client.kv.get("overlapping") == b"cancelled")
    assert client.jobs.enqueue("bulky:overlapping", False).result(60) == {}


def test_runner_leaves_no_cycles(client):
    client.submit(bulky.garbage, True).result()
    client.submit(bulky.same, large()).result()
    assert isinstance(client.submit(bulky.refuse, large()).exception(), ValueError)
    assert fails(read_all, client.iterate, bulky.break_off, large()) == "ValueError"
    assert client.submit(bulky.garbage, False).result() == {}


@pytest.mark.parametrize("kind", ["actor", "service"])
def test_calls_of_methods_leave_no_cycles(client, kind):
    handle = client.actor(bulky.Methods) if kind == "actor" else client.service("Bulky")
    handle.garbage(True).result()
    handle.same(large()).result()
    assert isinstance(handle.refuse(large()).exception(), ValueError)
    assert isinstance(handle.refuse_later(large()).exception(), ValueError)
    assert fails(read_all, handle.break_off, large()) == "ValueError"
    assert handle.garbage(False).result() == {}


def test_consumer_leaves_no_cycles(client):
    stream = client.stream("bulk")
    stream.append(b"", key="begin")
    until(lambda: client.kv.get("begin"))
    stream.append(large(), key="copy")
    until(lambda: client.kv.get("copied"))
    stream.append(large(), key="refuse")
    until(lambda: client.stream("bulk-dead").info().end)
    stream.append(b"", key="garbage")
    until(lambda: client.kv.get("garbage"))
    assert client.kv.get("garbage") == b"{}"
