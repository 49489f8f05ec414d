"""Read the program's source without running it, and tell its own files from installed ones.

`Script` holds the names that the source mentions and finds the statements that have run. Notebooks and interactive
sessions have no source; there, the functions in `__main__` take its place.

The script is usually `__main__`. A profiler or a tracer may stay `__main__` itself, and run the script in a dictionary
of its own. `namespace` returns the script's globals in both cases. An installed module that runs as `__main__` counts
as a script if it has a guard, is no package's `__main__.py`, and is outside the standard library and zcluster.
"""

import ast
import functools
import re
import sys
import sysconfig
import threading
import time
import types
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import zcluster
from zcluster.base.text.notices import notify
from zcluster.host import platform
from zcluster.host.guest.unfaked import open, os
from zcluster.transport.liveness import UNDER_UWSGI

DottedName = tuple[str, ...]
"""A name and the attributes that follow it: `a.b.c`."""
GENERATORS: Final = frozenset(("Random", "RandomState", "default_rng", "Generator"))
ENTROPY_BITS: Final = range(97, 129)
"""The length of the number that NumPy draws in place of a missing seed."""
_GLOBAL_SEEDS: Final = (("random", "seed"), ("np", "random", "seed"), ("numpy", "random", "seed"))
_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda)
_LAUNCH: Final = 'Put the set-up into the script, and launch that with runpy.run_path(file, run_name="__main__")'
_MOVE: Final = "Do it in an initializer, or in a module that has a `__name__` guard and is no `__main__.py`"


def path_of(node: ast.AST) -> DottedName:
    """Return the dotted name that an expression consists of, or an empty tuple for any other expression."""
    if isinstance(node, ast.Name):
        return (node.id,)
    if isinstance(node, ast.Attribute):
        owner = path_of(node.value)
        if owner:
            return (*owner, node.attr)
    return ()


def is_guard(node: ast.AST) -> bool:
    """Return whether the statement is `if __name__ == "__main__":`, in any spelling."""
    return isinstance(node, ast.If) and any(path_of(part) == ("__name__",) for part in ast.walk(node.test))


def unguarded(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield the nodes that a spawned child would run, without the bodies of functions and classes."""
    for node in nodes:
        if isinstance(node, ast.If) and is_guard(node):
            yield from unguarded(node.orelse)
        else:
            yield node
            yield from unguarded(getattr(node, "decorator_list", ()))
            if not isinstance(node, _SCOPES):
                yield from unguarded(ast.iter_child_nodes(node))


def assigned_paths(nodes: Iterable[ast.AST]) -> Iterator[DottedName]:
    """Yield the attributes that these nodes assign or delete."""
    for node in nodes:
        path: DottedName = ()
        if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            path = path_of(node)
        elif isinstance(node, ast.Call) and path_of(node.func) == ("setattr",) and len(node.args) == 3:
            owner = path_of(node.args[0])
            name = node.args[1]
            if owner and isinstance(name, ast.Constant) and isinstance(name.value, str):
                path = (*owner, name.value)
        if path:
            yield path


class Script:
    """The source of the script.

    Attributes:
        body: its statements; empty if there is no source.
        mentioned: the attribute names and imported names in it.
        names: the names that its functions use.
        imported: the modules from which it imports names.
        imports: its import statements.
        aliases: the last name in each part of those: `a.b` for `import a.b`, and `c` for `from a import b as c`.
        assigned: the attributes that it assigns anywhere.
        changed: the globals whose objects it may change in place.
        guarded: it has an `if __name__ == "__main__":` at the top level.
        unseeded: the globals to which it assigns a random generator without a seed.
        seeds: it may seed a generator that an object holds.
        passes_seed: it makes a generator from arguments.
        restores_state: it may give a generator a saved state.
        edited: the file has changed since the program started, so the source is lost.
    """

    def __init__(self, file: str, tree: ast.Module | None, edited: bool = False) -> None:
        self.file = file
        self.edited = edited
        if tree is None:
            tree = ast.Module([], [])
        self.body = tree.body
        nodes = list(ast.walk(tree))
        self.mentioned = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
        self.mentioned |= {node.name for node in nodes if isinstance(node, ast.alias)}
        if "*" in self.mentioned:
            self.mentioned |= {node.id for node in nodes if isinstance(node, ast.Name)}
        functions = [node for node in nodes if isinstance(node, ast.Lambda | ast.FunctionDef | ast.AsyncFunctionDef)]
        self.names: set[str] = set()
        for function in functions:
            self.names.update(node.id for node in ast.walk(function) if isinstance(node, ast.Name))
        self.imported = {node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module}
        self.assigned = set(assigned_paths(nodes))
        self.imports: list[ast.AST] = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
        self.aliases = {node.asname or node.name for node in nodes if isinstance(node, ast.alias)}
        self.changed = set(_changed_names(nodes))
        self._classes = {node.name: node.keywords for node in nodes if isinstance(node, ast.ClassDef)}
        self.guarded = any(map(is_guard, self.body))
        self.unseeded = _unseeded(nodes)
        self.seeds = any(map(_may_seed, nodes))
        self.passes_seed = any(_makes_generator(node) and not _makes_unseeded(node) for node in nodes)
        self.restores_state = any(re.fullmatch(r"set\w*state", name) for name in self.mentioned)

    def keywords_of(self, cls: type) -> dict[str, Any]:
        """Return the keywords in the head of a class statement, as far as they are literals."""
        if cls.__module__ != "__main__":
            return {}
        keywords = {}
        for node in self._classes.get(cls.__name__, ()):
            with suppress(ValueError, TypeError):
                keywords[str(node.arg)] = ast.literal_eval(node.value)
        return keywords

    def current_line(self) -> int:
        """Return the line of the top-level statement that is running, or a line beyond the last if none is."""
        frame = _top_frame()
        if frame is None or frame.f_code.co_filename != self.file:
            return sys.maxsize
        return frame.f_lineno


def _changed_names(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield the names in code that may change an object: a store into it, or a call whose result is not used."""
    for node in nodes:
        stores = isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load)
        acts = (
            isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and path_of(node.value.func) != ("print",)
        )
        if stores or acts or isinstance(node, ast.AugAssign):
            yield from (part.id for part in ast.walk(node) if isinstance(part, ast.Name))


def assignments(nodes: Iterable[ast.AST]) -> Iterator[tuple[str, ast.expr]]:
    """Yield each name that these nodes assign, with the expression for its value."""
    for node in nodes:
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                pairs = [(target, node.value)]
                if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                    pairs = list(zip(target.elts, node.value.elts, strict=False))
                yield from ((name.id, value) for name, value in pairs if isinstance(name, ast.Name))


def _unseeded(nodes: list[ast.AST]) -> set[str]:
    """Return the names that only ever get a random generator without a seed, and are not seeded later."""
    unseeded: set[str] = set()
    seeded: set[str] = set()
    for name, value in assignments(nodes):
        if _makes_unseeded(value):
            unseeded.add(name)
        else:
            seeded.add(name)
    for node in nodes:
        if isinstance(node, ast.Call):
            path = path_of(node.func)
            if path[1:] in (("seed",), ("setstate",)):
                seeded.add(path[0])
    return unseeded - seeded


def _may_seed(node: ast.AST) -> bool:
    """Return whether the node may seed or replace an object's generator, or is a seed that looks like entropy."""
    if isinstance(node, ast.Constant):
        return type(node.value) is int and node.value.bit_length() in ENTROPY_BITS
    if isinstance(node, ast.Assign):
        owners = [path_of(target)[:1] for target in node.targets if isinstance(target, ast.Attribute)]
        return _makes_generator(node.value) and any(owner != ("self",) for owner in owners)
    if not isinstance(node, ast.Call) or path_of(node.func) in _GLOBAL_SEEDS:
        return False
    words = [getattr(node.func, "attr", ""), *path_of(node.func)[-1:], *(one.arg or "" for one in node.keywords)]
    return any("seed" in word for word in words)


def _makes_generator(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and not GENERATORS.isdisjoint(path_of(node.func)[-1:])


def _makes_unseeded(node: ast.AST) -> bool:
    """Return whether the expression makes a random generator from no arguments, `None` or unseeded generators."""
    if not isinstance(node, ast.Call) or not _makes_generator(node):
        return False
    return all(
        (isinstance(one, ast.Constant) and one.value is None)
        or (isinstance(one, ast.Call) and not one.args and not one.keywords and "random" in path_of(one.func))
        for one in (*node.args, *(keyword.value for keyword in node.keywords))
    )


def _main_frames() -> list[types.FrameType]:
    """Return the frames of the main thread, the outermost first."""
    if UNDER_UWSGI:  # it runs no script, and its forks keep dead threads whose frames crash the interpreter
        return []
    frames = []
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        if frame.f_globals is not globals():  # a list that holds its own frame would be a cycle
            frames.append(frame)
        frame = frame.f_back
    return frames[::-1]


def _runs_script(frame: types.FrameType) -> bool:
    """Return whether the frame runs the top level of one of the program's files under the name `__main__`."""
    file = frame.f_code.co_filename
    if frame.f_code.co_name != "<module>" or frame.f_globals.get("__name__") != "__main__":
        return False
    return file in (frame.f_globals.get("__file__"), *sys.argv[:1]) and not _is_tool(file)


def _top_frame() -> types.FrameType | None:
    """Return the frame in which the main thread runs the script's top level; None if it does not."""
    main = namespace()
    frames = [frame for frame in _main_frames() if frame.f_globals is main and frame.f_code.co_name == "<module>"]
    # A debugger's own top level may have the same globals as the script.
    return next(filter(_runs_script, frames), frames[0] if frames else None)


class _Location(NamedTuple):
    namespace: dict[str, Any]
    file: object


_launched: Final[weakref.WeakKeyDictionary[types.ModuleType, _Location]] = weakref.WeakKeyDictionary()
"""The last script that each tool has run. Its threads and exit handlers outlast its top level."""


def _locate(main: types.ModuleType) -> _Location:
    """Return the script: `main`, unless that is an installed tool whose first call of the program was a script."""
    itself = _Location(vars(main), vars(main).get("__file__"))
    if not isinstance(itself.file, str) or not _is_tool(itself.file):
        return itself
    for frame in _main_frames():
        file = frame.f_code.co_filename
        if not file.startswith("<") and not _is_tool(file):
            if _runs_script(frame):
                _launched[main] = _Location(frame.f_globals, file)
            break
    return _launched.get(main, itself)


def namespace() -> dict[str, Any]:
    """Return the globals of the script."""
    return _locate(sys.modules["__main__"]).namespace


_reported: Final[set[str]] = set()


def report_lost_setup(subject: str, reason: str, remedy: str) -> None:
    """Give one notice about set-up that is not in the script's source."""
    if subject not in _reported:
        _reported.add(subject)
        notify(f"{subject} does not reach the program's tasks, because {reason}. {remedy}")


@functools.cache
def _started() -> float:
    """Return a time shortly before the start of this process."""
    stat = platform.read_stat(os.getpid())
    if stat is None:
        return 0.0
    return time.time() - stat.age_seconds - 0.05


def may_be_edited(file: str) -> bool:
    """Return whether the file was written since this process started.

    Raises:
        OSError: The file does not exist, or cannot be reached.
    """
    return os.stat(file).st_ctime >= _started()


class _Run(NamedTuple):
    file: object
    code: types.CodeType | None
    script: Script


_runs: Final[weakref.WeakKeyDictionary[types.ModuleType, _Run]] = weakref.WeakKeyDictionary()


def current() -> Script:
    """Return the source of the script, which is read once for each of its runs."""
    main = sys.modules["__main__"]
    file = _locate(main).file
    frame = _top_frame() if file else None
    code = frame.f_code if frame else None
    run = _runs.get(main)
    if run is None or run.file != file or (code is not None and code is not run.code):
        run = _runs[main] = _Run(file, code, _read(file))
    return run.script


def _read(file: Any) -> Script:
    """Parse the script, given its `__file__`. The result is empty if the running source is not available."""
    frame = _top_frame()
    if frame is not None and frame.f_code.co_filename == "<string>" and "-c" in sys.orig_argv[:-1]:
        with suppress(SyntaxError):
            return Script("<string>", ast.parse(sys.orig_argv[sys.orig_argv.index("-c") + 1]))
    if not isinstance(file, str) or (is_installed(file) and not _may_be_program(file)):
        return Script("", None)
    running = None
    loader: Any = namespace().get("__loader__")
    if frame is not None and frame.f_code.co_filename.endswith(os.path.basename(file)):
        running = frame.f_code
        file = running.co_filename
    try:
        if hasattr(loader, "archive") and not is_installed(file):  # a zip application
            return Script(file, parse(loader.get_data(file), file))
        with open(file, "rb") as opened:
            tree = parse(opened.read(), file)
        if is_installed(file) and not any(map(is_guard, tree.body)):
            return Script("", None)
        if running is not None and may_be_edited(file) and compile_quietly(tree, file) != running:
            return Script(file, None, edited=True)
    except (OSError, SyntaxError, ValueError) as error:
        if isinstance(error, OSError) and running and not file.startswith("<"):
            remedy = "Keep the file until the program ends" if os.path.isabs(file) else "Start it by its absolute path"
            report_lost_setup(f"any set-up of libraries in {file}", "that file cannot be read now", remedy)
        return Script(file, None, edited=isinstance(error, SyntaxError))
    return Script(file, tree)


def _may_be_program(file: str) -> bool:
    """Return whether an installed file with a guard counts as a script. `spawn` repeats no `__main__.py` either."""
    return file.endswith(".py") and os.path.basename(file) != "__main__.py" and not _is_standard_or_ours(file)


def _is_standard_or_ours(file: str) -> bool:
    is_standard = file.startswith(_STANDARD_LIBRARY) and set(file.split(os.sep)).isdisjoint(_PACKAGE_DIRECTORIES)
    return is_standard or file.startswith(_ZCLUSTER)


class Other(NamedTuple):
    """A top level that runs under the name `__main__` but is not the script, and the way to make it the script."""

    script: Script
    namespace: dict[str, Any]
    remedy: str
    running_line: int = 0


def others(is_inherited: bool) -> Iterator[Other]:
    """Yield a notebook, a launcher or what that launches, and an installed module that does not count as a script."""
    main, source = namespace(), current()
    if cells():
        yield Other(Script("", ast.Module([node for text in cells() for node in _read_cell(text)], [])), main, "")
    for frame in _main_frames():
        file, names = frame.f_code.co_filename, frame.f_globals
        if frame.f_code.co_name != "<module>" or names.get("__name__") != "__main__" or file == source.file:
            continue
        if file == "<string>":
            if frame.f_back and not _is_tool(frame.f_back.f_code.co_filename) and not is_inherited:
                report_lost_setup("any set-up of libraries in the text that `exec` runs", "it has no file", _LAUNCH)
        elif not _is_tool(file):
            yield Other(_read_other(file), names, _LAUNCH, frame.f_lineno)
        elif names is main and not source.file and not _is_standard_or_ours(file):
            yield Other(_read_other(file), names, _MOVE, frame.f_lineno)


def cells() -> list[str]:
    """Return the list in which IPython keeps the source of each cell; an empty one in any other program."""
    main = namespace()
    history = main.get("In")
    return history if type(history) is list and "get_ipython" in main else []


@functools.cache
def _read_cell(text: str) -> list[Any]:
    """Return the imports of a cell, and its assignments to attributes."""
    try:
        nodes = ast.walk(parse(text.encode(), ""))
    except SyntaxError, ValueError:
        return []
    return [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom) or any(assigned_paths([node]))]


@functools.cache
def _read_other(file: str) -> Script:
    try:
        with open(file, "rb") as opened:
            return Script(file, parse(opened.read(), file))
    except OSError, SyntaxError, ValueError:  # such as a notebook's cell
        return Script(file, None)


def parse(source: bytes, file: str) -> ast.Module:
    """Parse source without warnings.

    Raises:
        SyntaxError: The source is no valid Python.
        ValueError: The source contains a null byte.
    """
    tree: ast.Module = compile_quietly(source, file, ast.PyCF_ONLY_AST)
    return tree


def compile_quietly(source: bytes | ast.Module, file: str, flags: int = 0) -> Any:
    """Compile without the warnings that the first compilation has shown."""
    import warnings

    with warnings.catch_warnings(action="ignore"):
        return compile(source, file, "exec", flags, dont_inherit=True)


_PACKAGE_DIRECTORIES: Final = ("site-packages", "dist-packages")
_paths = sysconfig.get_paths()
_INTERPRETER_DIRECTORIES: Final = tuple(
    {
        resolve(_paths[name]) + os.sep
        for name in ("stdlib", "platstdlib", "purelib", "platlib")
        for resolve in (str, os.path.realpath)
    }
)
_STANDARD_LIBRARY: Final = (_paths["stdlib"] + os.sep, os.path.realpath(_paths["stdlib"]) + os.sep)
_ZCLUSTER: Final = zcluster.__path__[0] + os.sep


def named_libraries() -> list[str]:
    """Return the packages and modules that the user wants to be treated as installed."""
    return os.environ.get("ZCLUSTER_LIBRARIES", "").replace(",", " ").split()


def is_installed(path: str) -> bool:
    """Return whether the file is installed, or belongs to one of the `named_libraries` without being the script."""
    if _is_in_installation(path):
        return True
    for name in named_libraries():
        attributes = getattr(sys.modules.get(name), "__dict__", {})
        roots = attributes.get("__path__") or [attributes.get("__file__")]
        if any((path + os.sep).startswith(f"{root}{os.sep}") for root in roots):
            return path != getattr(sys.modules["__main__"], "__file__", None)
    return False


@functools.lru_cache(maxsize=20_000)
def _is_in_installation(path: str) -> bool:
    """Return whether the file belongs to the interpreter, to zcluster or to an installed package."""
    if path.startswith((*_INTERPRETER_DIRECTORIES, _ZCLUSTER)) or any(
        f"{os.sep}{name}{os.sep}" in path for name in _PACKAGE_DIRECTORIES
    ):
        return True
    entries = [entry for entry in sys.path if isinstance(entry, str) and path.startswith(entry + os.sep)]
    return any(path[len(entry) + 1 :].partition(os.sep)[0] in _installed_into(entry) for entry in entries)


@functools.lru_cache(maxsize=20_000)
def _is_tool(path: str) -> bool:
    """Return whether the file is installed, or is the command of an installed package."""
    return _is_in_installation(path) or os.path.dirname(os.path.realpath(path)) == os.path.realpath(_paths["scripts"])


def is_own_file(namespace: dict[str, Any]) -> bool:
    """Return whether these are the globals of a file that is not installed."""
    file = namespace.get("__file__")
    return isinstance(file, str) and not is_installed(file)


@functools.cache
def _installed_into(directory: str) -> set[str]:
    """Return the files and packages that an installer has put into a directory, as `pip install --target` does."""
    names: set[str] = set()
    with suppress(OSError):
        for name in os.listdir(directory):
            if name.endswith(".dist-info"):
                record = os.path.join(directory, name, "RECORD")
                with suppress(OSError), open(record, encoding="utf-8", errors="replace") as file:
                    names.update(line.partition(",")[0].partition("/")[0] for line in file)
    return names
