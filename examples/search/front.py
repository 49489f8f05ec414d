"""The web front of `notes.py`. It keeps no state, and outlives deploys and restarts of the back end.

curl -N localhost:8000/events &
curl localhost:8000/notes --json '{"text": "The cat sleeps on the sofa"}'
curl 'localhost:8000/search?q=pets'
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

import notes
from fastapi import Body, FastAPI, Header, Request
from fastapi.concurrency import run_in_threadpool
from fastapi.sse import EventSourceResponse, ServerSentEvent

import zcluster


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    with zcluster.connect() as client:
        yield {"zcluster": client.aio, "embedder": client.service(notes.Embedder)}


app = FastAPI(lifespan=lifespan)


@app.post("/notes", status_code=202)
async def add_note(text: Annotated[str, Body(embed=True, max_length=10_000)], request: Request) -> dict[str, str]:
    job = await request.state.zcluster.jobs.enqueue(notes.index, text)
    return {"job": job.id}


@app.get("/search")
async def search(q: str, request: Request) -> list[str]:
    vector = await request.state.embedder.embed(q)
    stored = await request.state.zcluster.kv.list("notes/")
    return (await run_in_threadpool(notes.closest, vector, stored))[:5]


@app.get("/events", response_class=EventSourceResponse)
async def events(
    request: Request, last_event_id: Annotated[str | None, Header()] = None
) -> AsyncIterator[ServerSentEvent]:
    """An event's id is the reader's position, so a browser that reconnects goes on where it left off."""
    async with request.state.zcluster.stream("events").read(last_event_id, follow=True) as records:
        async for record in records:
            yield ServerSentEvent(raw_data=record.value.decode(), id=records.position)
