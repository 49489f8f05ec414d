"""A deployed module. It sets up the SDK itself if OWN_COLLECTOR is set, and otherwise knows nothing of tracing."""

import asyncio
import os
import random
import sys
import time

import zcluster

IMPORTER = os.getpid()

if "OWN_COLLECTOR" in os.environ:
    from opentelemetry import trace
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(os.environ["OWN_COLLECTOR"] + "/v1/traces")))
    trace.set_tracer_provider(provider)


@zcluster.service
class Model:
    def predict(self, text):
        return int(text)

    def words(self):
        yield "one"
        raise KeyError("two")

    def refuse(self):
        raise zcluster.HTTPException(403)

    def broken(self):
        yield "one"
        yield object()

    @zcluster.batched(size=2, wait=60)
    def double(self, numbers):
        return [2 * number for number in numbers]

    def imports(self):
        return imports()


def ask(text):
    return zcluster.current_job().client.service("Model").predict(text).result()


def compute():
    return zcluster.current_job().client.submit(abs, -1).result()


@zcluster.job(retries=1, backoff=0.01, hide_arguments=True)
def order(secret):
    run = zcluster.current_job()
    run.step("compute", compute)
    run.step("ask", ask, secret if run.attempt == 1 else "1")
    run.enqueue("child", ship)
    run.receive("go")


@zcluster.job(overlap=2)
async def ship():
    await zcluster.current_job().step("pack", asyncio.sleep, 0)


@zcluster.job(retries=1, backoff=0.01)
def seeded():
    random.seed(1)
    run = zcluster.current_job()
    run.step("nothing", int)
    if run.attempt == 1:
        raise ValueError
    return run.step("draw", random.random)


@zcluster.job(timeout=1, retries=0)
def stuck():
    time.sleep(600)


@zcluster.job
def is_fork():
    return os.getpid() != IMPORTER


@zcluster.job
def imports():
    return [name for name in sys.modules if name.startswith(("opentelemetry", "zcluster.base.tracing."))]
