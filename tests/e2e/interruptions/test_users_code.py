"""A signal handler does not wait for users' code that a call runs, and its exception loses nothing."""

import threading
from concurrent.futures import Future

import zcluster
from tests.e2e.interruptions.calls import WAIT_S
from tests.e2e.interruptions.signalling import SignalsWhenPickled, Source, interrupted_at_once, send_signal


def test_unpickling_a_result(client):
    for future in (client.submit(Source().make), client.actor(Source).make()):
        with interrupted_at_once(client):
            future.result(WAIT_S)
        assert future.result() == "whole"


def test_unpickling_the_results_of_a_map(client):
    with interrupted_at_once(client):
        list(client.map(Source().make, range(100)))


def test_unpickling_an_item(client):
    items = client.iterate(Source().generate)
    with interrupted_at_once(client):
        next(items)
    assert list(items) == ["whole", "last"]


def test_pickling_an_argument_for_an_actor(client):
    source = client.actor(Source)
    with interrupted_at_once(client):
        source.make(SignalsWhenPickled())
    assert source.make(SignalsWhenPickled()).result(WAIT_S) == "whole"


def test_a_callback_of_a_finished_future(client):
    future = client.submit(abs, 1)
    future.result(WAIT_S)
    with interrupted_at_once(client):
        future.add_done_callback(send_signal)


def test_a_callback_of_a_cancelled_future(client):
    future = client.submit(abs, Future())
    future.add_done_callback(send_signal)
    was_called = threading.Event()
    client.submit(abs, future).add_done_callback(lambda _: was_called.set())
    with interrupted_at_once(client):
        future.cancel()
    assert was_called.wait(WAIT_S)


def test_the_input_and_the_progress_of_bulk_calls(client):
    jobs = client.jobs.options(queue="nobody")

    def read_rows():
        yield (1,)
        yield (send_signal(),)

    with interrupted_at_once(client):
        jobs.enqueue_many(send_invoice, read_rows())
    assert jobs.list(queue="nobody") == []

    jobs.enqueue(send_invoice, 1).cancel()
    with interrupted_at_once(client):
        jobs.purge("cancelled", queue="nobody", progress=send_signal)


@zcluster.job
def send_invoice(number):
    pass
