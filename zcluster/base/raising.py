"""Raise and handle exceptions without leaving reference cycles.

    exception -> traceback -> the frames that it has passed, and their callers -> their variables -> ...

If one of those variables leads back to the exception, as a future or a stored result does, only the garbage collector
can free the frames. It counts objects, not bytes, so thousands of large requests may pile up before it runs.

There are three remedies. Raise a copy of a stored error. Delete the variable in a `finally` block, if the exception
has to keep its identity. Or drop the tracebacks, once the exception has been reported for the last time.
"""

from collections.abc import Iterator

from zcluster.errors import Error


def copy_error(error: BaseException) -> BaseException:
    """Return a copy of one of zcluster's errors, without its traceback. Other exceptions are returned as they are."""
    if not isinstance(error, Error):
        return error
    copy = type(error).__new__(type(error))  # a constructor may take other arguments than `args`
    copy.args = error.args
    vars(copy).update(vars(error))
    if error.__cause__ is not None:
        copy.__cause__ = error.__cause__
    return copy


def drop_traceback(error: BaseException) -> None:
    """Let go of the frames of a user's exception. Its origins keep theirs, since a log record may show them later."""
    BaseException.with_traceback(error, None)  # a frozen exception would refuse an assignment


def drop_tracebacks(error: BaseException) -> None:
    """Let go of the frames of an exception, and of those of its origins."""
    for origin in origins(error):
        drop_traceback(origin)


def origins(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception with its causes, contexts and members, at any depth."""
    visited = set()
    pending: list[BaseException | None] = [error]
    while pending:
        current = pending.pop()
        if current is None or id(current) in visited:
            continue
        visited.add(id(current))
        yield current
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions
        pending += [current.__cause__, current.__context__]
