"""A StopIteration on a thread of an async job reaches the job as an error."""

import asyncio

import pytest

from tests.unit.jobs.flows import Flow, effects, no_effects, note  # noqa: F401
from zcluster import current_job

pytestmark = pytest.mark.medium


class Exhausted(StopIteration):
    """A subclass must not pass for the result either."""


def find():
    raise Exhausted("no result")


async def find_on_a_thread():
    try:
        note(await asyncio.to_thread(find))
    except RuntimeError as error:
        note(type(error.__cause__))


async def find_in_a_step():
    await current_job().step("find", find_on_a_thread)


@pytest.mark.parametrize("function", [find_on_a_thread, find_in_a_step])
def test_stop_iteration_on_a_thread_is_the_cause_of_an_error(function):
    async def body():
        await function()

    Flow(body).end()
    assert effects == [Exhausted]


async def held_by_asyncio():
    future = asyncio.get_running_loop().create_future()
    future.set_exception(Exhausted())
    return type(future.exception())


@pytest.mark.parametrize("kind", [StopIteration, Exhausted])
def test_gather_returns_the_error_of_a_thread_if_asyncio_can_hold_it(kind):
    def stop():
        raise kind

    async def body():
        call = asyncio.get_running_loop().run_in_executor(None, stop)
        (error,) = await asyncio.wait_for(asyncio.gather(call, return_exceptions=True), 60)
        note(type(error))

    Flow(body).end()
    assert effects == [asyncio.run(held_by_asyncio()) if kind is Exhausted else RuntimeError]
