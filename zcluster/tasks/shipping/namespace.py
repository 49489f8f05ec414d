"""The program's modules inside one of its homes, and the running of its calls.

`__main__` is a module here as it is there. Its functions, classes and data come as definitions, one a global. A context
says which of them hold for a task; what differs from what was bound last is bound before the task runs:

    learn: key -> definition          context: the keys that hold          globals: the last key bound, the value

The path of a call: `run` --> `_find`: enter its context if it is another one than before, unpickle the function unless
it is at hand --> `payload.run_call`.

    price(n): n * rate      context 1 names rate = 2, context 2 rate = 3: between the two only `rate` is bound anew

Invariants: a context names definitions that were learned before it; one definition a global holds at a time.

A task's change to a global stays until the program assigns that name again; if the program changes the object in place,
both changes are merged. A global that the initializer has assigned stays the home's own. Globals are bound when a
function that reads them is made, when the module is asked for them (`pickle` does that), or before a task that uses
reflection. A home that is a fork of the program starts with the program's globals, and binds only those that changed.
"""

from __future__ import annotations

import importlib.util
import io
import linecache
import multiprocessing.process
import multiprocessing.spawn
import os
import pickle
import sys
import time
import traceback
import types
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zcluster.tasks.protocol import UNPREPARED, Context, Definition
from zcluster.tasks.shared_files import RunnerFiles
from zcluster.tasks.shipping import changes as watch
from zcluster.tasks.shipping import classes, coroutines, logs, merging, own_modules, settings
from zcluster.tasks.shipping import environment as surroundings
from zcluster.tasks.shipping import payload as values
from zcluster.tasks.shipping import pickler as byvalue
from zcluster.tasks.shipping.payload import Segments
from zcluster.tasks.shipping.pickler import (
    ABSENT,
    FUNCTION,
    INITIALIZER,
    LEFT_OUT,
    MAIN,
    SURROUNDINGS,
    Name,
    Unpacked,
    load,
)
from zcluster.tasks.shipping.preparation import Preparation
from zcluster.tasks.shipping.unavailable import REMEDY, Unavailable, is_unavailable, unavailable_class

if TYPE_CHECKING:
    from zcluster.tasks.shipping.inherited import Inheritance

CHECK_MODULES_S: Final = 1.0
MERGED_BYTES_MAX: Final = 1 << 20
"""A larger global is merged only if there is an initializer: merging needs a second copy."""
_now: Final = time.monotonic


class Namespace:
    """What one home knows of its program. Tasks run one after the other, on one thread.

    Attributes:
        finished: the home must end: it has run as many tasks as it may, or could not be prepared.
        on_prepare, on_ready: called before and after everything is made or imported that a function needs.
        chunk_failures: the failed calls of the last chunk; the caller of `run` reports and removes them.
    """

    def __init__(self, program: bytes) -> None:
        self.finished = False
        self.on_prepare: Callable[[], None] = lambda: None
        self.on_ready: Callable[[], None] = lambda: None
        self.chunk_failures: list[bytes] = []
        self._program = pickle.loads(program)
        self._definitions: dict[bytes, Unpacked] = {}
        self._contexts: dict[bytes, Context] = {}
        self._calls: dict[bytes, Callable[..., Any]] = {}  # functions that are ready to be called in this context
        self._context = b""
        self._complete = b""  # the context whose globals are all bound
        self._holding: dict[Name, Unpacked] = {}  # what the present context says of each global
        self._bound: dict[Name, bytes] = {}  # the definition that was bound last
        self._binding: set[Name] = set()
        self._made: dict[Name, Any] = {}  # those of them whose objects exist
        self._loaded_twice: set[Name] = set()
        self._serials: dict[Name, tuple[int, types.FunctionType]] = {}
        self._scattered: dict[bytes, Any] = {}
        self._surroundings: dict[str, Any] | None = None
        self._surroundings_key = b""
        self._prepared = False
        self._failure = b""
        self._left: int | None = self._program["tasks_max"]
        self._loaded: dict[Name, Unpacked] = {}  # the definitions that later ones are merged with
        self._own: set[Name] = set()  # globals that the initializer has assigned
        self._deferred: list[list[Name]] = []  # for each class that is being built: the globals that its methods read
        self._tokens: dict[Name, dict[int, Any]] = {}  # the shared objects in each global
        self._loading: list[dict[int, Any] | None] = []  # those of the globals being loaded; None: a mere copy
        self._filled: set[int] = set()
        self._has_initializer = False
        self._set_up_parts: list[Unpacked] = []
        self._inheritance: Inheritance | None = None
        self._enter_program()
        self._preparation = self._new_preparation()
        self._modules = ModuleWatch()
        self._modules_checked = _now()
        self._watches_files = not self._program.get("sends_code")

    def _enter_program(self) -> None:
        byvalue.runner = self
        if self._program.get("inherited"):
            self._inherit(self._program["inherited"])
        else:
            self._make_main()
            settings.reseed()
            multiprocessing.spawn.get_preparation_data = self._prepare_child
        self._enter_surroundings(b"", self._program["surroundings"])
        if self._program["authkey"]:
            multiprocessing.process.current_process().authkey = self._program["authkey"]

    def _inherit(self, address: str) -> None:
        from zcluster.tasks.shipping import inherited

        self._inheritance = inheritance = inherited.at(address)
        inheritance.enter()
        for name, value in inheritance.values.items():
            if type(value) is types.FunctionType and not byvalue.is_importable(value):
                self._serials[name] = inheritance.serials[name], value

    def _new_preparation(self) -> Preparation:
        set_up = None if self._inheritance is None else self._inheritance.set_up
        return Preparation(self.need, lambda: bool(self._binding), set_up)

    def _make_main(self) -> None:
        main = byvalue.new_module("__main__")
        vars(main).update(self._program["main"])
        spec = self._program["spec"]
        main.__spec__ = ModuleSpec(spec, None) if spec else None
        main.__getattr__ = self._find_in_main  # type: ignore[method-assign]
        sys.modules["__main__"] = sys.modules["__mp_main__"] = main

    def _enter_surroundings(self, key: bytes, new: dict[str, Any]) -> None:
        surroundings.enter(new, self._surroundings)
        self._surroundings, self._surroundings_key = new, key

    # -- definitions --------------------------------------------------------------------------------------------------
    def learn(self, definition: Definition) -> None:
        if definition.blob[:1] != _PROGRAM:
            self._definitions[definition.key] = Unpacked(definition)
            self._modules_checked = 0.0

    def add_context(self, context: Context) -> None:
        self._contexts[context.key] = context

    def forget(self, key: bytes) -> None:
        """A definition or a context that no task will name again, unless it comes anew."""
        self._definitions.pop(key, None)
        self._contexts.pop(key, None)
        self._calls.pop(key, None)
        self._scattered.pop(key, None)

    def scattered(self, key: bytes) -> Any:
        """A value that was sent ahead; always the same object."""
        if key not in self._scattered:
            self._scattered[key] = pickle.loads(self._definitions[key].data)
        return self._scattered[key]

    # -- globals ------------------------------------------------------------------------------------------------------
    def _enter(self, key: bytes) -> None:
        """Bind what this context sees differently from the one before."""
        context = self._contexts[key]
        self._calls.clear()
        self._context = b""
        holding: dict[Name, Unpacked] = {}
        others: dict[int, list[Unpacked]] = {}
        for need in context.needs:
            known = self._definitions[need]
            if known.kind in byvalue.OF_GLOBALS:
                holding[known.name] = known
            else:
                others.setdefault(known.kind, []).append(known)
        self._holding = holding
        self._has_initializer = self._preparation.applier.keep_ours = INITIALIZER in others
        around = others[SURROUNDINGS][0] if SURROUNDINGS in others else None
        if (around.key if around else b"") != self._surroundings_key:
            new = pickle.loads(around.data) if around else self._program["surroundings"]
            self._enter_surroundings(around.key if around else b"", new)
        self._set_up(others.get(byvalue.SET_UP, []))
        bound, forked = self._bound, self._inheritance is not None
        self.need([name for name, known in holding.items() if forked or bound.get(name, known.key) != known.key])
        for known in others.get(byvalue.EAGER, ()):
            names = pickle.loads(known.data)
            self.need(names)
            defined = [byvalue.globals_of(module).get(name) for module, name in names]
            classes.order_subclasses([one for one in defined if isinstance(one, type) and one in classes.received])
        for known in others.get(byvalue.LOG_CODE, ()):
            logs.use_code(pickle.loads(known.data))
        self._context = key
        if not self._prepared:
            self._prepared = True
            logs.undo_imports()  # after the program's modules have been imported, before the initializer
            for known in others.get(INITIALIZER, ()):
                self._initialize(known)

    def _set_up(self, definitions: list[Unpacked]) -> None:
        pools, self._set_up_parts = self._preparation.pools, definitions
        if not definitions or not self._preparation.read(definitions):
            return
        changed = self._modules.changed()
        unsent = [file for file in changed if not self._preparation.has_code_of(file)]
        if unsent and pools != self._preparation.pools and self._inheritance is None:
            self._renew()  # only tasks have imported these; the processes of a new pool would read them again
            self._preparation.read(definitions)
            self._preparation.applier.keep_ours = self._has_initializer
        self._preparation.carry_out(changed)

    def need(self, names: Iterable[Name]) -> None:
        """Bind those that are not bound as the present context wants them."""
        for name in names:
            known = self._holding.get(name)
            if known is not None and self._bound.get(name) != known.key and name not in self._binding:
                self._binding.add(name)
                try:
                    self._bind(known)
                finally:
                    self._binding.discard(name)
                    self._made.pop(name, None)
                    self._loaded_twice.discard(name)
                self._preparation.settle()

    def need_now(self, name: Name) -> None:
        """A class may be in the registry of its own base. The base exists by then, so a second load gets further."""
        if name in self._binding and name not in self._made and name not in self._loaded_twice:
            self._loaded_twice.add(name)
            known = self._holding[name]
            if known.kind in (byvalue.GLOBAL, byvalue.DATA) and b"make_" in bytes(known.data[:200]):
                self._load(known.data, {})
        self.need((name,))

    def need_soon(self, names: Iterable[Name]) -> None:
        """See `byvalue.Home`."""
        if self._deferred:
            self._deferred[-1] += names
        else:
            self.need(names)

    def begin_class(self) -> None:
        self._deferred.append([])

    def end_class(self) -> None:
        names = self._deferred.pop() if self._deferred else []
        outer, self._deferred = self._deferred, []
        try:
            self.need(names)
        finally:
            self._deferred = outer

    def _bind(self, known: Unpacked) -> None:
        name, inheritance = known.name, self._inheritance
        namespace, variable = byvalue.globals_of(name[0]), name[1]
        if name in self._own:
            pass
        elif known.kind == byvalue.INHERITED:
            if inheritance is not None and self._bound.get(name, known.key) != known.key:
                namespace[variable] = inheritance.values[name]  # a late task of an earlier context
        elif known.kind == LEFT_OUT:
            if variable in namespace and not is_unavailable(namespace[variable]):
                return  # from another context: better than nothing
            namespace[variable] = Unavailable(bytes(known.data).decode())
        elif known.kind == ABSENT:
            if name in self._bound or (inheritance is not None and name in inheritance.values):
                namespace.pop(variable, None)
        else:
            building = len(self._deferred)
            try:
                namespace[variable] = self._load_global(known, namespace.get(variable, watch.ABSENT))
            except Exception as error:
                del self._deferred[building:]
                reason = f"{variable} is not available here: {type(error).__name__}: {error}"
                reason += "" if REMEDY in reason else f". {REMEDY}"
                is_class = b"make_class" in bytes(known.data[:200])
                namespace[variable] = unavailable_class(variable, reason) if is_class else Unavailable(reason)
        self._bound[name] = known.key

    def _load_global(self, known: Unpacked, ours: Any) -> Any:
        name, previous = known.name, self._loaded.pop(known.name, None)
        mergeable = self._has_initializer or len(known.blob) <= MERGED_BYTES_MAX
        if known.kind in (byvalue.DATA, byvalue.IMPORTED) and mergeable:
            self._loaded[name] = known
        if known.kind == byvalue.IMPORTED:
            return self._load_imported(known, previous)
        base, in_place = watch.ABSENT, False
        if known.kind == byvalue.DATA and ours is not watch.ABSENT:
            serial = known.blob[-byvalue.SERIAL_BYTES :]
            inheritance = self._inheritance
            in_place = inheritance is not None and inheritance.serials.get(name) == int.from_bytes(serial)
            with suppress(Exception):  # then the program's value replaces ours
                if previous is not None and previous.kind == byvalue.DATA and previous.blob.endswith(serial):
                    base = self._load(previous.data, None)
                elif inheritance is not None and in_place and mergeable:
                    base = inheritance.snapshots[name].copy()
        tokens: dict[int, Any] = {}
        theirs = self._load(known.data, tokens)
        self._tokens[name] = tokens
        if base is not watch.ABSENT and (in_place or not merging.alike(base, ours)):
            theirs = merging.merge(ours, base, theirs, self._has_initializer)
        return merging.refill(ours, theirs) if in_place else theirs  # inherited objects may hold a reference to it

    def _load_imported(self, known: Unpacked, previous: Unpacked | None) -> Any:
        imported, content = pickle.loads(known.data)
        ours = getattr(importlib.import_module(imported[0]), imported[1])
        if not content:
            return ours
        byvalue.globals_of(known.name[0])[known.name[1]] = base = ours
        if previous is not None and previous.kind == byvalue.IMPORTED:
            before = pickle.loads(previous.data)
            if before[0] == imported and before[1]:
                base = self._load(before[1], None)
        keep_ours = self._has_initializer and base is not ours
        return merging.refill(ours, merging.merge(ours, base, self._load(content, None), keep_ours))

    def _load(self, data: bytes | memoryview, tokens: dict[int, Any] | None) -> Any:
        self._loading.append(tokens)
        try:
            return byvalue.Unpickler(io.BytesIO(data)).load()
        finally:
            self._loading.pop()

    def shared(self, token: int, copy: Any) -> Any:
        """See `byvalue.Home`."""
        own = self._loading[-1] if self._loading else None
        if own is None:
            return copy
        if token not in own:
            tables = (*self._tokens.values(), *self._loading)
            own[token] = next((table[token] for table in tables if table and token in table), copy)
        if own[token] is not copy and type(copy) is types.CellType and byvalue.cell_content(own[token]):
            self._filled.add(id(own[token]))
        return own[token]

    def is_filled(self, cell: types.CellType) -> bool:
        filled = id(cell) in self._filled
        self._filled.discard(id(cell))
        return filled

    def merged(self, ours: Any, base: Any, theirs: Any) -> Any:
        if type(theirs) not in watch.PLAIN and any(theirs is one for one in vars(sys.modules["__main__"]).values()):
            return theirs  # a global, which is merged under its own name
        return merging.merge(ours, base, theirs, self._has_initializer)

    def made(self, name: Name, serial: int, value: Any) -> Any:
        """See `byvalue.Home`."""
        if self._loading and self._loading[-1] is None:
            return value
        if name in self._binding:
            value = self._made.setdefault(name, value)
        byvalue.globals_of(name[0])[name[1]] = value
        if serial:
            self._serials[name] = serial, value
        return value

    def known_function(self, name: Name, serial: int) -> types.FunctionType | None:
        found = self._serials.get(name)
        return found[1] if found is not None and found[0] == serial else None

    def names_in(self, module: str) -> Iterable[str]:
        return [name[1] for name in self._holding if name[0] == module]

    def need_all(self) -> None:
        if self._complete != self._context:
            self._complete = self._context
            self.need(list(self._holding))

    def _find_in_main(self, variable: str) -> Any:
        """`__main__.__getattr__`: something that no task has needed yet, asked for by name."""
        name = (MAIN, variable)
        if name in self._holding and name not in self._bound:
            self.need((name,))
            if variable in vars(sys.modules["__main__"]):
                return vars(sys.modules["__main__"])[variable]
        raise AttributeError(f"module '__main__' has no attribute {variable!r}")

    # -- children that tasks start by `multiprocessing` ---------------------------------------------------------------
    def _prepare_child(self, name: str) -> dict[str, Any]:
        """What a spawned child is told first: our `__main__` instead of a script to run again."""
        data: dict[str, Any] = _get_preparation_data(name)
        data.pop("init_main_from_name", None)
        data.pop("init_main_from_path", None)
        definitions = [Definition(known.key, known.blob) for known in (*self._holding.values(), *self._set_up_parts)]
        path = _Evaluated(getattr, _Evaluated(importlib.import_module, "sys"), "path")
        return {
            "zcluster path": _Evaluated(list.append, path, str(Path(__file__).parents[3])),
            "zcluster main": _Evaluated(become_child, pickle.dumps(self._program, 5), definitions),
            **data,
        }

    def hold(self, definitions: Iterable[Definition]) -> None:
        """Have these globals, in a process that runs no tasks."""
        unpacked = [Unpacked(definition) for definition in definitions]
        self._holding = {known.name: known for known in unpacked if known.kind in byvalue.OF_GLOBALS}
        self._set_up([known for known in unpacked if known.kind == byvalue.SET_UP])

    # -- calls --------------------------------------------------------------------------------------------------------
    def run(
        self,
        function: bytes,
        context: bytes,
        payload: bytes,
        segments: Segments,
        flags: int,
        files: RunnerFiles | None = None,
    ) -> tuple[int, bytes, Segments]:
        """Run one call. Returns: (status, payload, segments), as in `protocol`. Never raises."""
        if self._watches_files and self.stale():
            self._renew()
        if self._deferred:  # a class among the arguments of the last call could not be built
            self._deferred.clear()
        found = self._calls.get(function) if context == self._context else None
        if found is None:
            self.on_prepare()
            try:
                found = self._find(function, context)
            except BaseException as error:
                return values.failed_call(error)
            if self._failure:
                self.finished = True
                return UNPREPARED, self._failure, None
            self.on_ready()
        reload = None if function in self._calls else partial(load, self._definitions[function])
        result = values.run_call(
            found, payload, segments, flags, self._dump_by_value, files, self.chunk_failures, reload
        )
        self._modules.note_new()
        if self._left is not None:
            self._left -= 1
            self.finished = self.finished or self._left <= 0
        return result

    def _find(self, function: bytes, context: bytes) -> Callable[..., Any]:
        if context != self._context:
            self._enter(context)
        known = self._definitions[function]
        call: Callable[..., Any] = load(known)
        if known.kind == FUNCTION:
            self._calls[function] = call
        return call

    def _initialize(self, definition: Unpacked) -> None:
        main = vars(sys.modules["__main__"])
        try:
            function, args = (self._inheritance and self._inheritance.initializer) or load(definition)
            before, bound = dict(main), set(self._bound)
            outcome = function(*args)
            if isinstance(outcome, types.CoroutineType):
                coroutines.complete(outcome)
        except BaseException as error:
            trace = "".join(traceback.format_exception(error))
            self._failure = f"the initializer raised {error!r}\n{trace}".encode(errors="replace")
            return
        assigned = {(MAIN, name) for name, value in main.copy().items() if before.get(name, watch.ABSENT) is not value}
        self._own = assigned - (self._bound.keys() - bound)

    def _dump_by_value(self, value: Any, keep: values.Keep | None, lenient: bool) -> bytes:
        """A result that has functions or classes of the program in it, or of the task."""
        file = io.BytesIO()
        _ResultPickler(file, self._names_of_functions(), keep, lenient=lenient).dump(value)
        return file.getvalue()

    def _names_of_functions(self) -> dict[int, Name]:
        return {id(function): name for name, (_, function) in self._serials.items()}

    # -- modules that have changed on disk ----------------------------------------------------------------------------
    def stale(self) -> bool:
        """Has a module of the program changed on disk since it was imported here? Looks at most once a second."""
        now = _now()
        if now - self._modules_checked < CHECK_MODULES_S:
            return False
        self._modules_checked = now
        return bool(self._modules.changed())

    def _renew(self) -> None:
        """Import the program's modules anew. All that was made from them is made anew as well, and `__main__` too."""
        for path in self._modules.changed():
            with suppress(OSError, NotImplementedError):  # its age is kept in whole seconds: it may seem to fit
                os.unlink(importlib.util.cache_from_source(path))
        for name in self._modules.forget():
            sys.modules.pop(name, None)
        byvalue.forget_all()
        importlib.invalidate_caches()
        linecache.checkcache()
        for table in (self._bound, self._serials, self._calls, self._scattered, self._loaded, self._tokens, self._own):
            table.clear()
        self._preparation.close()
        self._preparation = self._new_preparation()
        self._context = b""
        self._prepared = False
        self._make_main()


_get_preparation_data: Final = multiprocessing.spawn.get_preparation_data


class _Evaluated:
    """Pickles as what `function(*args)` gives where it is unpickled."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._call = function, args

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return self._call


def become_child(program: bytes, definitions: list[Definition]) -> None:
    """Let a process that a task has spawned see the program's modules."""
    Namespace(program).hold(definitions)


_PROGRAM: Final = b"\x80"
"""How the pickle of a program begins; other definitions begin with their kind."""


class _ResultPickler(byvalue.Pickler):
    """Classes that came from the program go back as the program's own."""

    def _class(self, cls: type, name: Name) -> Any:
        return byvalue.by_number(cls) if cls in classes.received else super()._class(cls, name)


def modules_to_preload(program: bytes) -> list[str]:
    """Third-party modules that the program has loaded: worth loading once, before its homes are forked."""
    return list(pickle.loads(program)["preload"])


def use_path(program: bytes) -> None:
    """Let this process import modules as the program does."""
    surroundings.enter_for_imports(pickle.loads(program)["surroundings"])


# -- modules that have changed on disk ---------------------------------------------------------------------------------
class ModuleWatch:
    """Notices that a file has changed from which a user's module was imported here.

    Modules of the interpreter, of installed packages and of zcluster are left out: they do not change under a running
    cluster, and there are many. Modules whose code the program has sent (see `own_modules`) never count as changed.
    """

    def __init__(self) -> None:
        self._seen: dict[str, tuple[str, int] | None] = dict.fromkeys(sys.modules)

    def changed(self) -> list[str]:
        """Files that are no longer what was imported. Modules are noted when they are first seen: look soon after."""
        self.note_new()
        entries = [one for name, one in self._seen.items() if one and not own_modules.is_sent(sys.modules.get(name))]
        return [path for path, modified_ns in entries if _modified_ns(path) not in (modified_ns, 0)]

    def forget(self) -> list[str]:
        """Start anew. Returns: the names of the user's modules."""
        names = [name for name, entry in self._seen.items() if entry is not None]
        for name in names:
            del self._seen[name]
        return names

    def note_new(self) -> None:
        if len(sys.modules) == len(self._seen):
            return
        for name, module in list(sys.modules.items()):
            if name not in self._seen:
                self._seen[name] = self._entry(getattr(module, "__file__", None))

    def _entry(self, file: object) -> tuple[str, int] | None:
        if not isinstance(file, str):
            return None
        path = os.path.realpath(file)
        if surroundings.is_installed(path):
            return None
        modified_ns = _modified_ns(path)
        return (path, modified_ns) if modified_ns else None


def _modified_ns(path: str) -> int:
    """0 when the file is gone."""
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0
