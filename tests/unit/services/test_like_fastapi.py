"""A method gets what a route of FastAPI with the same parameters gets."""

import asyncio
import inspect
import json
from random import Random
from typing import Annotated

import fastapi
import httpx
import pydantic
import pytest

from tests.depth import SEED, deep
from tests.unit.services.annotated_calls import REQUIRED, SCALARS, STRAYS, Receiver, draw, method_with, parameter
from zcluster.actors.connection import AS_JSON, AS_UPLOAD
from zcluster.services import validation
from zcluster.services.validation import RejectedCall

pytestmark = pytest.mark.medium
REJECTED = "rejected"
DEFAULTS = [  # of a method, and the same of a route
    (REQUIRED, REQUIRED),
    ("usual", "usual"),
    (pydantic.Field("usual"), "usual"),
    (pydantic.Field(default_factory=list), []),
    (pydantic.Field(description="needed"), REQUIRED),
]


def fastapi_answers(parameters, requests):
    """Return, for each request, the arguments that a route gets, or REJECTED."""
    received = []

    async def route(**arguments):
        received.append(sorted(arguments.items()))
        return len(received) - 1

    async def ask():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://oracle") as web:
            return [await web.post("/", **request) for request in requests]

    route.__signature__ = inspect.Signature(parameters)
    app = fastapi.FastAPI()
    app.post("/")(route)
    return [REJECTED if answer.status_code == 422 else received[answer.json()] for answer in asyncio.run(ask())]


def own_answer(receiver, args, kwargs, encoding=AS_JSON):
    try:
        return sorted(receiver(args, kwargs, encoding).items())
    except RejectedCall:
        return REJECTED


def generated_calls(count):
    """Yield the parameters of a method, whether it is batched, and bodies with FastAPI's answers."""
    for seed in range(count):
        random = Random(f"{SEED} {seed}")
        first, draw_first = draw(random)
        second, draw_second = draw(random, depth=0)
        own_default, their_default = random.choice(DEFAULTS)
        drawn = [{"first": draw_first(), "second": draw_second()} for _ in range(12)]
        # FastAPI takes null for a missing argument, even if the annotation allows None.
        bodies = [
            {name: value for name, value in body.items() if value is not None and random.random() < 0.9}
            for body in drawn
        ]
        theirs = [
            parameter("first", Annotated[first, fastapi.Body()]),
            parameter("second", Annotated[second, fastapi.Body()], their_default),
        ]
        answers = fastapi_answers(theirs, [{"json": body} for body in bodies])
        is_batched = random.random() < 0.3
        if is_batched:
            first, second = list[first], list[second]
        own = parameter("first", first), parameter("second", second, own_default)
        yield method_with(*own, is_batched=is_batched), zip(bodies, answers, strict=True)


def test_json_is_converted_or_rejected_as_in_fastapi():
    verdicts = []
    for method, calls in generated_calls(deep(100)):
        receiver = Receiver(method)
        for body, expected in calls:
            case = inspect.signature(method), body
            assert repr(own_answer(receiver, [], body)) == repr(expected), case  # 1, 1.0 and True are equal
            if "first" in body:
                assert own_answer(receiver, list(body.values()), {}) == expected, case
            verdicts.append(expected == REJECTED)
    assert 0.2 < sum(verdicts) / len(verdicts) < 0.8


def test_without_pydantic_no_call_passes_that_fastapi_rejects(monkeypatch):
    monkeypatch.setattr(validation, "_pydantic", lambda: None)
    accepted = 0
    for method, calls in generated_calls(deep(100)):
        if isinstance(inspect.signature(method).parameters["second"].default, pydantic.fields.FieldInfo):
            continue
        receiver = Receiver(method)
        for body, expected in calls:
            answer = own_answer(receiver, [], body)
            assert answer in (expected, REJECTED), (inspect.signature(method), body)
            accepted += answer != REJECTED
    assert accepted


@pytest.mark.parametrize(("annotation", "values"), SCALARS, ids=range(len(SCALARS)))
def test_a_forms_fields_are_converted_or_rejected_as_in_fastapi(annotation, values):
    texts = [str(value) for value in (*values, *STRAYS, "on") if value != ""]
    theirs = parameter("field", Annotated[annotation, fastapi.Form()])
    answers = fastapi_answers([theirs], [{"files": {"field": (None, text)}} for text in texts])
    receiver = Receiver(method_with(parameter("field", annotation)))
    for text, expected in zip(texts, answers, strict=True):
        if expected == REJECTED and text.lstrip("-").replace(".", "").isdigit():
            expected = own_answer(receiver, [json.loads(text)], {})  # a field is JSON where no text fits
        assert repr(own_answer(receiver, [], {"field": [text]}, AS_UPLOAD)) == repr(expected), text
