"""The definition of the program itself: all that is needed to start a runner for it, before any task.

    client: `describe`  --Definition-->  `read`: the worker's template, and each runner

It holds the program's environment variables and its authentication key, so its repr shows nothing.
"""

import os
import pickle
import sys
import types
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping.pickling.value_types import is_module
from zcluster.tasks.shipping.script import is_installed
from zcluster.tasks.shipping.setup.environment import EnvironmentDescription
from zcluster.transport.liveness import start_ticks
from zcluster.transport.marks import own_id

_MAIN_ATTRIBUTES: Final = ("__name__", "__file__", "__doc__", "__package__")
_PROCESS: Final = "__zcluster_process__"
"""Carries `own_id` among the attributes, where the stored recipes of named actors have it."""
_PREPARATION: Final = "__zcluster_preparation__"
"""Carries a pickled function in the same way. Each runner calls it before all else; see `prepare_runner`."""

unchanging_address = ""
"""Set just before the fork of an `unchanging` program, whose runners are to take the process as they find it."""


class Startup(NamedTuple):
    """How the runners of a program start. The defaults are those of a program that many processes share."""

    pid: int = 0  # of the program
    process_name: str = "MainProcess"
    fork_address: str = ""  # of the program's fork server; empty if runners are clean processes
    keep: bool = False  # never stop a runner to make room for another program's
    coverage_file: str = ""  # the configuration of coverage.py, if it measures `multiprocessing` in the program


class ProgramDescription(NamedTuple):
    """The content of a program's definition."""

    startup: Startup
    environment: EnvironmentDescription  # when the definition was made; later changes are definitions of their own
    tasks_max: int | None  # a runner exits after this many tasks
    main_attributes: dict[str, Any]  # `__file__` and the like
    main_spec: str | None  # the module's name, if the program was started with `python -m`
    authkey: bytes  # of `multiprocessing`
    preload: list[str]  # installed packages to import before runners are forked
    sends_code: bool  # the program sends its own modules; otherwise runners read the files, and notice edits

    def __repr__(self) -> str:
        return "<ProgramDescription>"


def describe(
    environment: EnvironmentDescription, tasks_max: int | None, *, fork_address: str, keep: bool
) -> ProgramDescription:
    """Describe the program that runs in this process. See `Startup` for `fork_address` and `keep`."""
    import multiprocessing

    process = multiprocessing.current_process()
    main = vars(sys.modules["__main__"])
    spec_name = getattr(main.get("__spec__"), "name", None)
    coverage_file = ""
    if hasattr(multiprocessing, "_coverage$patched"):
        coverage_file = os.environ.get("COVERAGE_RCFILE", "")
    return ProgramDescription(
        Startup(os.getpid(), process.name, fork_address, keep, coverage_file),
        environment,
        tasks_max,
        main_attributes={name: main[name] for name in _MAIN_ATTRIBUTES if name in main} | {_PROCESS: own_id()},
        main_spec=None if spec_name is None else str(spec_name),  # pdb has a subclass that cannot be pickled
        authkey=bytes(process.authkey),
        preload=[] if fork_address else modules_in_use(),
        sends_code=True,
    )


def describe_shared(environment: EnvironmentDescription) -> ProgramDescription:
    """Describe a program without a script, which is equal for all processes that have an equal environment."""
    return ProgramDescription(
        Startup(),
        environment,
        tasks_max=None,
        main_attributes={"__name__": "__main__"},
        main_spec=None,
        authkey=b"",
        preload=[],
        sends_code=False,
    )


def read(blob: bytes) -> ProgramDescription:
    """Return the description in the blob of a program's definition."""
    program: ProgramDescription = pickle.loads(blob)
    program.main_attributes.pop(_PROCESS, None)
    program.main_attributes.pop(_PREPARATION, None)
    return program


def with_preparation(blob: bytes, preparation: Callable[[], None]) -> bytes:
    """Return the blob of a program's definition with a function for `prepare_runner`."""
    program: ProgramDescription = pickle.loads(blob)
    program.main_attributes[_PREPARATION] = pickle.dumps(preparation)
    return pickle.dumps(program, 5)


def prepare_runner(blob: bytes) -> None:
    """Call the function that `with_preparation` has stored, if any. A new runner does this before any task."""
    program: ProgramDescription = pickle.loads(blob)
    if _PREPARATION in program.main_attributes:
        pickle.loads(program.main_attributes[_PREPARATION])()


def read_process(blob: bytes) -> tuple[int, int, str] | None:
    """Return the id, start time and PID namespace of a program's process; None if many processes share the program."""
    program: ProgramDescription = pickle.loads(blob)
    process: tuple[int, int, str] | None = program.main_attributes.get(_PROCESS)
    if process:
        return process
    pid = program.startup.pid
    if not pid:
        return None
    return pid, start_ticks(pid) or 0, ""


def modules_in_use() -> list[str]:
    """Return the installed packages that the script and the program's own modules refer to."""
    names: dict[str, None] = {}
    for module in list(sys.modules.values()):
        file = getattr(module, "__file__", None)
        if module is not sys.modules["__main__"] and (not isinstance(file, str) or is_installed(file)):
            continue
        for value in list(vars(module).values()):
            used = _module_of(value)
            if used is not None and "-packages" in str(getattr(used, "__file__", "")):
                names[used.__name__] = None
    return [name for name in names if name.partition(".")[0] not in ("zcluster", "pytest", "_pytest")]


def _module_of(value: Any) -> types.ModuleType | None:
    """Return the loaded module that a value is, or that defines the value or its class."""
    name: object
    if is_module(value):
        name = value.__name__
    elif type(value) is types.FunctionType or issubclass(type(value), type):
        name = getattr(value, "__module__", None)
    else:
        name = getattr(type(value), "__module__", None)
    if not isinstance(name, str):
        return None
    return sys.modules.get(name)
