"""The module that the gateway's tests deploy, beside the example's."""

import array
import sys
import time

import zcluster


@zcluster.job
def echo(value):
    return value


@zcluster.job(hide_arguments=True)
def leak(password):
    raise ValueError(f"wrong password {password}")


@zcluster.job
def read_file():
    open("/no/such/place").close()


@zcluster.job
def collect():
    run = zcluster.current_job()
    values = []
    while (value := run.receive("item")) != "last":
        values.append(value)
    return values


@zcluster.service
class Tools:
    @zcluster.batched(size=4, wait=60)
    def batch_size(self, items):
        return [len(items)] * len(items)

    def export(self, count):
        return b"0123456789" * count

    def stream(self, count, size):
        yield zcluster.Response(b"")
        for _ in range(count):
            yield b"0123456789" * size

    def odd_values(self):
        return {"array": array.array("i", [1, 2]), "bytes": b"\xff", 3: (b"text",)}

    def fail(self, kind):
        if kind == "exit":
            sys.exit(3)
        raise {"value": ValueError("bad /srv/model/file"), "cluster": zcluster.NoQuorum("inner")}[kind]

    def break_off(self):
        yield 1
        raise RuntimeError("broken")

    def endless(self, key):
        try:
            while True:
                yield "x"
                time.sleep(0.01)
        finally:
            with zcluster.connect() as client:
                client.kv.put(key, b"closed")
