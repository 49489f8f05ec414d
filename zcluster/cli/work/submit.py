"""The `submit` command, which runs one function on a worker."""

import importlib
import json
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import click

from zcluster.cli.main import LITERAL, verb
from zcluster.cli.shared.app import TASK_RAISED, App, pass_app
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.call_results import exit_code_of, report_raised, show_result


def load_function(place: str) -> Callable[..., Any]:
    """The function that `module:name` or `file.py:name` names; modules of the current directory come first.

    Raises:
        InvalidInput: `place` is not MODULE:FUNCTION, the module cannot be imported, or it has no such function.
    """
    from zcluster.errors import InvalidInput
    from zcluster.system.user_modules import add_directory, locate_module

    module_name, colon, path = place.partition(":")
    if not colon or not module_name or not path:
        raise InvalidInput(f"{place!r}: write MODULE:FUNCTION, for example math:factorial")
    add_directory(os.getcwd())
    file = None
    if _names_file(module_name):
        file = module_name
        module_name, directory = locate_module(file)
        if "." in os.path.basename(file).removesuffix(".py"):
            raise InvalidInput(f"{file} cannot be imported, because its name has a dot before .py; rename your file")
        add_directory(str(directory))
    try:
        found: Any = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is not None and (module_name == error.name or module_name.startswith(error.name + ".")):
            raise InvalidInput(
                f"there is no module {error.name!r} in {os.getcwd()} or in the installed packages"
            ) from None
        raise InvalidInput(f"module {module_name!r} cannot be imported: {error}") from error
    except Exception as error:
        raise InvalidInput(f"module {module_name!r} cannot be imported: {type(error).__name__}: {error}") from error
    if file is not None:
        _check_not_hidden(file, found)
    module = found
    for name in path.split("."):
        try:
            found = getattr(found, name)
        except AttributeError:
            _check_not_hidden(f"{module_name}.py", module)
            raise InvalidInput(f"module {module_name!r} has no {path!r}") from None
    if not callable(found):
        raise InvalidInput(f"{place} is not a function; its type is {type(found).__name__}")
    return found  # type: ignore[no-any-return]


def _names_file(name: str) -> bool:
    """Return whether a name such as `work.py` means a file, and not the module `py` of the package `work`."""
    submodule = f"{name.replace('.', os.sep)}.py"
    return name.endswith(".py") and not any(os.path.isfile(f"{entry or '.'}/{submodule}") for entry in sys.path)


def _check_not_hidden(file: str, module: ModuleType) -> None:
    """Raise InvalidInput if a user's file exists, but its name has led to another module."""
    from zcluster.errors import InvalidInput

    if os.path.isfile(file) and os.path.realpath(file) != os.path.realpath(getattr(module, "__file__", None) or ""):
        raise InvalidInput(f"{file} cannot be imported, because {module!r} has the same name; rename your file")


def parse_argument(text: str) -> Any:
    """Parse a command-line argument as JSON. Text that is not JSON stays a string.

    >>> parse_argument("3"), parse_argument('{"a": [1]}'), parse_argument("plain"), parse_argument("NaN")
    (3, {'a': [1]}, 'plain', 'NaN')
    """
    from zcluster.errors import InvalidInput
    from zcluster.system.inputs import check_nesting

    if text.lstrip().startswith(("[", "{")):
        check_nesting(text, "an argument")
    try:
        return json.loads(text, parse_constant=_refuse)
    except json.JSONDecodeError:
        return text
    except ValueError:
        digits = sys.get_int_max_str_digits()
        raise InvalidInput(f"an argument has a number of more than {digits:,} digits; pass it in quotes") from None


def _refuse(name: str) -> Any:
    """Reject NaN and Infinity, which `json.loads` would accept, so that such an argument stays a string."""
    raise json.JSONDecodeError("a constant that JSON does not have", name, 0)


@verb("submit", context_settings=LITERAL)
@click.argument("function", metavar="MODULE:FUNCTION")
@click.argument("arguments", nargs=-1, metavar="[ARGUMENT]...")
@click.option(
    "--timeout",
    type=DURATION,
    default=None,
    metavar="TIME",
    help="Stop waiting for the result after this time (default: never).",
)
@pass_app
@click.pass_context
def submit(ctx: click.Context, app: App, function: str, arguments: tuple[str, ...], timeout: float | None) -> None:
    """Run a function on a worker and print its result; exit 10 if it raises an exception.

    MODULE is a name, or a file such as work.py.

    Each ARGUMENT is parsed as JSON if possible, and passed as a string otherwise. The function's printed output goes to
    standard error. Use -v to see the remote traceback.
    """
    called = load_function(function)
    values = [parse_argument(text) for text in arguments]
    from concurrent.futures import CancelledError

    from zcluster.tasks.client import pool

    with (
        app.connect(f"the result of {function}", workers=True) as client,
        pool.shared_pool(client.spec) as workers,
    ):
        future = workers.submit_call(called, tuple(values), {})
        try:
            result = future.result(timeout)
        except KeyboardInterrupt:
            future.cancel(running=True)
            raise
        except CancelledError:  # by `zcluster tasks cancel`
            report_raised(app, function, CancelledError(f"{function} was cancelled"))
            ctx.exit(TASK_RAISED)
        except BaseException as error:
            if future.done() and future.exception() is error:
                report_raised(app, function, error)
                ctx.exit(exit_code_of(error))
            if isinstance(error, TimeoutError):
                from zcluster.errors import Timeout

                raise Timeout(f"{function} did not finish within {timeout:g} s; it may still be running") from None
            raise
    show_result(app, function, result)
