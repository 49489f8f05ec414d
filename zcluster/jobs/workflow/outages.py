"""Whether a job has raised an exception only because a server of its shared data was absent. That uses no retry."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from zcluster.errors import Error, NoQuorum, NotRunning, Timeout, Unknown

if TYPE_CHECKING:
    from zcluster.jobs.model.interface import JobClient

PROBE_S: Final = 1.0
PROBED_NAME: Final = "zcluster-probe"
_SYMPTOMS: Final = (NoQuorum, Unknown, Timeout, NotRunning)


def is_from_outage(error: BaseException, connect: Callable[[], JobClient]) -> bool:
    """Judge the exception of a job. On a cluster with its own data, every exception is the job's failure.

    An error counts only while the store or the streams do not answer. Its other causes, such as another cluster or a
    stream that lacks servers, may never end. And after one lost answer, another run might apply a write twice.

    A failed connection to the server of the streams has neither risk, so it counts even if the server is back by now.
    """
    if not isinstance(error, _SYMPTOMS):
        return False
    try:
        client = connect()
        if client.systems.store.spec is not None:
            return False
        if client.systems.streams.is_connect_error(error):
            return True
        client.kv.get(PROBED_NAME, timeout=PROBE_S)
        client.stream(PROBED_NAME).info(timeout=PROBE_S)
    except Error as probe_error:
        return isinstance(probe_error, _SYMPTOMS)
    return False
