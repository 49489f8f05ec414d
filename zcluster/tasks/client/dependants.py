"""Submit a call that has futures among its arguments, and pass it their results.

The futures are the call's *inputs*, and the call is their *dependant*.

    input                            how its result reaches the dependant
    a task of the same connection    as it arrived: the pickle, or the name of its shared file
    a task of another connection     likewise, on that connection's `relays` thread; a shared file is hard-linked
    any other future                 pickled from `result()`; dependants that are alive together share a large pickle

A dependant waits in its client (`waiting`), which owns the results and keeps each call's arguments until the call has
ended. So no finished input is lost when a runner, a worker or the router dies, and the router needs no dependency
graph.
"""

import warnings
from functools import partial
from typing import Any, Final

from zcluster.errors import Closed
from zcluster.tasks.client.call import Call
from zcluster.tasks.client.connection import RouterConnection
from zcluster.tasks.client.futures import ClusterFuture
from zcluster.tasks.client.inputs import Dependencies, Ending
from zcluster.tasks.client.waiting import Dependant
from zcluster.tasks.protocol import AHEAD, RETURNED
from zcluster.tasks.shared_files import InFile, SharedResult
from zcluster.tasks.shipping.basic import BasicProgram
from zcluster.tasks.shipping.calls import Outcome
from zcluster.tasks.shipping.pickling.futures import Futures

UNBOUNDED: Final = (
    "tasks that wait for their inputs hold more than 1 GiB of arguments. `submit` does not block, because one of the "
    "inputs is not a task of this client; wait for that future before you submit more, or `scatter` shared data"
)


def put_dependant(
    link: RouterConnection, program: BasicProgram, call: Call, futures: Futures, gather: bool = False
) -> None:
    """Like `RouterConnection.put`, for a call with inputs.

    With `gather`, the call is never completed before this function returns.

    Raises:
        Closed: The client is closed, or an unfinished input belongs to the parent of this forked process.
        Unpicklable: An input can never finish, because its event loop is closed.
    """
    own, others = [], []
    for future in futures:
        if type(future) is ClusterFuture and future._link is link:
            own.append(future)
        elif type(future) is ClusterFuture and future._link.forks != link.forks and not future.done():
            raise Closed("a future among the arguments belongs to the parent process; wait for it there")
        else:
            others.append(future)
    dependant = Dependant(call, partial(_complete, link, program))
    inputs = dependant.inputs = Dependencies(
        futures, lambda _: link.release(dependant, later=True), partial(_outcome_of, link, program)
    )
    has_foreign_input = not all(future.done() for future in others)
    if link.waiting.is_over_limit() and (has_foreign_input or not link.waiting.must_hold_back()):
        warnings.warn(UNBOUNDED, RuntimeWarning, stacklevel=1)
    link.hold(dependant, call, has_foreign_input)
    try:
        inputs.watch(others)
        with link.channel.lock:
            for future in own:
                if not future.done():
                    future.add_dependant(inputs.on_done)
                elif inputs.take(future):
                    link.release(dependant, later=gather)
    except BaseException:
        link.drop(call)
        raise


def _outcome_of(link: RouterConnection, program: BasicProgram, future: Any) -> Ending:
    """Return how a finished input has ended: its exception, or its outcome encoded for a task of `link`."""
    encoded = future.encoded_outcome() if type(future) is ClusterFuture else None
    shared = encoded[2] if encoded is not None and type(encoded[2]) is SharedResult else None
    if encoded is not None and (shared is None or future._link is link):
        return Outcome(*encoded)
    if (copy := link.waiting.copies.get(future)) is not None:
        return Outcome(RETURNED, b"", copy)
    if shared is not None:
        outcome = Outcome(RETURNED, b"", link.own_files().adopt(shared))
    else:
        error: BaseException | None = future.exception()
        if error is not None:
            return error
        outcome = Outcome(RETURNED, *program.dump_result(future.result(), link.own_files()))
    if isinstance(outcome.buffers, InFile):
        link.waiting.copies[future] = outcome.buffers
    return outcome


def _complete(link: RouterConnection, program: BasicProgram, call: Call, results: list[Outcome]) -> None:
    """Add the inputs' results to a call's arguments.

    A call with a large input is queued ahead of the others of its priority, so that the input is freed sooner.
    """
    call.payload, call.buffers = program.join_results(
        call.payload, call.buffers, [result[1:] for result in results], link.files
    )
    if any(result.buffers is not None for result in results):
        call.flags |= AHEAD
