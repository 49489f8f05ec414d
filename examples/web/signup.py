"""A web application that answers at once, and leaves the slow work to a durable job. See docs/frameworks.md."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request
from pydantic import BaseModel, Field

import zcluster


class User(BaseModel):
    name: str = Field(pattern=r"^[a-z]{1,30}$")
    email: str


def send_mail(to: str, text: str) -> None:
    print(f"mail to {to}: {text}")


@zcluster.job(retries=5, backoff=2)
def welcome(name: str, email: str) -> None:
    run = zcluster.current_job()
    run.step("greet", send_mail, email, f"Welcome, {name}!")
    run.sleep("first day", 86_400)
    run.step("ask", send_mail, email, "How do you like it?")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    with zcluster.connect() as client:
        yield {"zcluster": client.aio}


app = FastAPI(lifespan=lifespan)


@app.post("/users", status_code=202)
async def sign_up(user: User, request: Request) -> dict[str, str]:
    """Store the user and enqueue the job in one transaction, so that neither exists without the other."""
    client = request.state.zcluster
    transaction = client.kv.transaction()
    transaction.compare(f"users/{user.name}", None)
    transaction.put(f"users/{user.name}", user.email.encode())
    job = await client.jobs.options(transaction=transaction).enqueue(welcome, user.name, user.email)
    if not await transaction.commit():
        raise HTTPException(409, "this name is taken")
    return {"job": job.id}


@app.get("/jobs/{job_id}")
async def job_status(job_id: str, request: Request) -> dict[str, object]:
    try:
        info = await (await request.state.zcluster.jobs.get(job_id)).info()
    except zcluster.UnknownJob, zcluster.InvalidInput:
        raise HTTPException(404, "there is no such job") from None
    return {"state": info.state, "steps": info.steps}
