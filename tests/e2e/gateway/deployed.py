"""The module that the gateway's tests deploy, beside the example's."""

import array
import sys
import time

import zcluster
from zcluster.jobs import Abort, Retry


@zcluster.job
def echo(value):
    return value


@zcluster.job(hide_arguments=True)
def leak(password):
    raise ValueError(f"wrong password {password}")


@zcluster.job
def read_file():
    open("/no/such/place").close()


@zcluster.job(backoff=3600)
def give_up(how, count: int = 0):
    def fail():
        raise RuntimeError("sesame")

    run = zcluster.current_job()
    if how == "abort":
        raise Abort("out of stock")
    if how == "retry":
        raise Retry("sesame", after=3600)
    if how == "step":
        run.options(retries=1, backoff=3600).step("pay", fail)
    fail()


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

    charges = 0

    def charge(self):
        self.charges += 1
        return self.charges

    def unsendable(self):
        return type("Matrix", (), {"tolist": lambda self: int("sesame")})()

    def fail(self, kind):
        if kind == "exit":
            sys.exit(3)
        raise {"value": ValueError("bad /srv/model/file"), "cluster": zcluster.NoQuorum("sesame")}[kind]

    def break_off(self):
        yield 1
        raise RuntimeError("sesame")

    def endless(self, key):
        try:
            while True:
                yield "x"
                time.sleep(0.01)
        finally:
            with zcluster.connect() as client:
                client.kv.put(key, b"closed")
