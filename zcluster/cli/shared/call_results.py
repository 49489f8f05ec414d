"""Print the result or the exception of a function that has run in another process."""

import json
import sys
from typing import Any

from zcluster.cli.shared.app import TASK_RAISED, App


def show_result(app: App, function: str, result: Any) -> None:
    """Print a result as `str` does, or as a field of the --json object.

    Raises:
        TooLarge: The result is nested too deeply to be printed.
    """
    from zcluster.errors import TooLarge

    digits_max = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(0)  # the user asked for this number, however long it is
    try:
        if app.json:
            app.emit({"function": function, "result": as_json(result)})
        else:
            app.show_value(f"{result!s}\n".encode(errors="backslashreplace"))
    except RecursionError:
        raise TooLarge(f"{function} finished, but its result is nested too deeply to be printed") from None
    finally:
        sys.set_int_max_str_digits(digits_max)


def exit_code_of(error: BaseException) -> int:
    """Return 10 for an exception of the task, and a zcluster error's own code otherwise (WorkerDied: also 10)."""
    from zcluster.errors import Error

    ours = isinstance(error, Error) and not _is_remote(error)
    return error.exit_code if isinstance(error, Error) and ours else TASK_RAISED


def _is_remote(error: BaseException) -> bool:
    """Whether the exception was raised in another process, which attaches its traceback as the cause."""
    return type(error.__cause__).__name__ == "RemoteTraceback"


def report_raised(app: App, function: str, error: BaseException) -> None:
    """Print an exception, with its remote traceback if -v was given."""
    kind = type(error).__name__
    remote = str(error.__cause__).strip() if _is_remote(error) else ""
    fields: dict[str, Any] = {"type": kind, "message": str(error)}
    if remote:
        fields["traceback"] = remote
    app.emit({"function": function, "error": fields})
    if app.json:
        return
    if remote and app.verbose:
        app.tell(f"{remote}\n")
    hint = " (use -v to see the remote traceback)" if remote and not app.verbose else ""
    text = str(error)
    app.error(f"{function} raised {kind}: {text}{hint}" if remote else text or kind)


def as_json(result: Any) -> Any:
    """The result itself where JSON has it, else its repr."""
    try:
        json.dumps(result, allow_nan=False)
    except TypeError, ValueError, RecursionError:
        return repr(result)
    return result
