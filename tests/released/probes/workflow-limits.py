"""How a workflow ends, for each form of time limit around each kind of wait that outlasts the limit."""

import json
import time

from _deployed import deployed

import zcluster

LIMIT_S = 20
"""Far more than the steps take on a busy machine."""
PATIENCE_S = 120
LIMITS = ("none", "wait_for", "timeout", "move_on_after", "fail_after")
WAITS = ("receive", "receive_with_timeout", "child")
MODULE = f"""
import asyncio
import anyio
import zcluster

async def call_bank(text):
    await asyncio.sleep(0.1)
    return text

@zcluster.job
def review():
    return zcluster.current_job().receive("approval")

async def refund(wait, steps):
    run = zcluster.current_job()
    steps.append(await run.step("ask", call_bank, "asked"))
    if wait == "receive":
        is_approved = run.receive("approval")
    elif wait == "receive_with_timeout":
        is_approved = run.receive("approval", timeout=3600)
    else:
        is_approved = run.enqueue("review", review).result()
    if is_approved:
        steps.append(await run.step("pay", call_bank, "paid"))

@zcluster.job
async def limited(limit, wait):
    steps = []
    if limit == "none":
        await refund(wait, steps)
    elif limit == "wait_for":
        await asyncio.wait_for(refund(wait, steps), {LIMIT_S})
    elif limit == "timeout":
        async with asyncio.timeout({LIMIT_S}):
            await refund(wait, steps)
    else:
        with getattr(anyio, limit)({LIMIT_S}):
            await refund(wait, steps)
    return steps
"""


def wait_until_suspended(job):
    give_up = time.monotonic() + PATIENCE_S
    while "ask" not in job.info().steps or job.info().state == "running":
        assert time.monotonic() < give_up, job.info()
        time.sleep(0.1)


def describe_end(job):
    info = job.wait(PATIENCE_S)
    if info.state != "done":
        return f"error: {info.state}, {info.error}"
    steps = job.result()
    return f"done after {steps}" if "paid" in steps else f"error: done, but only after {steps}"


def main():
    with deployed(MODULE), zcluster.connect() as client:
        jobs = {}
        for limit in LIMITS:
            for wait in WAITS:
                jobs[f"{limit}/{wait}"] = client.jobs.enqueue("shop:limited", limit, wait)
                wait_until_suspended(jobs[f"{limit}/{wait}"])
        time.sleep(LIMIT_S)  # the subject: each approval comes after its workflow's limit
        for info in client.jobs.list(state="waiting"):
            client.jobs.get(info.id).send("approval", True)
        results = {case: describe_end(job) for case, job in jobs.items()}
    print(json.dumps(results))


if __name__ == "__main__":
    main()
