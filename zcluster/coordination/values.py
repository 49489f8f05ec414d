"""Pickling stored values: those of a `Dict`, and the arguments and state of a replicated object.

cloudpickle stores a class of the main script along with its instance, so that any program can load the value. Loaded as
it is, that class would be a copy, and its instances unequal to the script's own. So `load` uses the class of the same
name in the running script, if there is one, as `pickle` would. The names of cloudpickle's functions below, and
`given_class`, are part of the stored format.

A stored class or function includes bytecode, which crashes other versions of Python. `stamped` puts the version after
the pickle's end, where `pickle.loads` ignores it.

A client or a handle names its cluster by its directory, but the data may be restored, copied or moved elsewhere. So a
pickle that names its *home*, the cluster that stores it, begins with that directory, which `pickle.loads` ignores too.
`load` then puts the reader's home in its place. Handles of other clusters stay as they are.
"""

import enum
import io
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

from zcluster.base.pickles import MAKE_CLASS, dump_by_name, dump_with_code
from zcluster.errors import Unpicklable

_SCRIPT_MODULES: Final = ("__main__", "__mp_main__")
"""The second is the script's name in a process that multiprocessing has spawned."""
_MODULES: Final = {"__mp_main__": "__main__", "pathlib._local": "pathlib"}
"""Where to find the classes of modules that not every program has. Python 3.13 pickles paths as `pathlib._local`."""
_MAKE_ENUM: Final = "_make_skeleton_enum"
_FILL_CLASS: Final = "_class_setstate"
_MAKE_FUNCTION: Final = "_make_function"
_FILL_FUNCTION: Final = "_function_setstate"
_MAKE_BUILTIN_TYPE: Final = "_builtin_type"
_STAMP: Final = b" Python %d.%d" % sys.version_info[:2]
_HOME: Final = pickle.PROTO + b"\5" + pickle.NONE + pickle.POP + pickle.BINBYTES
"""Begins a pickle that names its home. No pickler writes this. The directory's length, the directory and POP follow."""
_TAKE_DIRECTORY: Final = {
    ("zcluster.actors.cluster", "ClusterRef"),
    ("zcluster.adapters.shared", "_reconnect"),
    ("zcluster.adapters.systems", "running_cluster"),
    ("zcluster.client.kv.cluster", "_reopen"),
    ("zcluster.jobs.calls.single_job", "Handle"),
    ("zcluster.services.cluster", "ClusterServices"),
}
"""The functions and classes that a pickle calls with a cluster's directory."""


def home_of(client: Any) -> str:
    """Return the directory of the cluster through which a client reaches its store, or "" if there is none."""
    systems = getattr(client, "systems", None)
    spec = systems and (systems.store.spec or systems.tasks.spec)
    return spec.directory if spec else ""


def dump(value: object, what: str = "", *, without: type | None = None, home: str = "") -> bytes:
    """Pickle a value.

    Args:
        without: A class that is neither stored nor named. `load` is given the class to use in its place.
        home: See `home_of`.

    Raises:
        Unpicklable: The value cannot be pickled. The message calls the value `what`.
    """

    def leave_out(part: object) -> Any:
        return (given_class, ()) if part is without else NotImplemented

    try:
        return _with_home(dump_with_code(value, leave_out), home)
    except Exception as error:
        with suppress(Exception):  # a class that cannot be copied can still be named
            return _with_home(dump_by_name(value, leave_out), home)
        what = what or f"a value of a Dict (a {type(value).__name__})"
        raise Unpicklable(f"{what} cannot be pickled: {error}") from error


def _with_home(data: bytes, home: str) -> bytes:
    directory = home.encode(errors="surrogatepass")  # as pickle encodes it
    if not home or directory not in data:
        return data
    return _HOME + len(directory).to_bytes(4, "little") + directory + pickle.POP + data[2:]


def _stored_home(data: bytes) -> str:
    if not data.startswith(_HOME):
        return ""
    start = len(_HOME) + 4
    return data[start : start + int.from_bytes(data[len(_HOME) : start], "little")].decode(errors="surrogatepass")


def stamped(data: bytes) -> bytes:
    """Add the version of Python to a pickle that holds bytecode."""
    return data + _STAMP if _MAKE_FUNCTION.encode() in data else data


def load(data: bytes, given: type | None = None, *, home: str = "") -> Any:
    """Unpickle a stored value, using the running script's own classes. `given` is the class that `dump` left out."""
    if pickle.STACK_GLOBAL not in data:  # no class is named, so the faster plain loader will do
        return pickle.loads(data)
    if not data.endswith((pickle.STOP, _STAMP)):
        return _OtherPythonUnpickler(data, given, home).load()
    try:
        return _Unpickler(data, given, home).load()
    except AttributeError, ImportError:
        if data.endswith(pickle.STOP):  # it has no stamp, so it may come from any version
            with suppress(pickle.UnpicklingError):
                return _OtherPythonUnpickler(data, given, home).load()
        raise


def given_class() -> type:
    """Stands in a pickle for the class that `dump` left out; `load` replaces it."""
    raise pickle.UnpicklingError("this is the state of a replicated object; read it with zcluster.objects.Replicated")


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, given: type | None, home: str) -> None:
        super().__init__(io.BytesIO(data))
        self._given = given
        self._home = home
        self._stored_home = _stored_home(data) if home else ""
        self._own_classes: list[type] = []

    def find_class(self, module: str, name: str) -> Any:
        target = super().find_class(_MODULES.get(module, module), name)
        if target is given_class and (given := self._given) is not None:
            return lambda: given
        if module.partition(".")[0] == "cloudpickle" and name in _REPLACEMENTS:
            return partial(_REPLACEMENTS[name], self._own_classes, target)
        if self._stored_home and (module, name) in _TAKE_DIRECTORY:
            return partial(self._call_at_home, target)
        return target

    def _call_at_home(self, target: Callable[..., Any], *arguments: object) -> Any:
        return target(*(self._home if argument == self._stored_home else argument for argument in arguments))


class _Unused:
    """Stands for a part of a stored class that the script's own class replaces."""

    def __init__(self, *arguments: object) -> None:
        pass

    def __setstate__(self, state: object) -> None:
        pass

    def __reduce__(self) -> NoReturn:
        raise pickle.PicklingError("it holds a function that another version of Python has stored")


class _OtherPythonUnpickler(_Unpickler):
    """Skips the bodies of the script's own classes, and refuses all other bytecode."""

    def __init__(self, data: bytes, given: type | None, home: str) -> None:
        super().__init__(data, given, home)
        self._filled = 0
        self._python = "another Python" if data.endswith(pickle.STOP) else data[data.rindex(b"Python") :].decode()

    def find_class(self, module: str, name: str) -> Any:
        is_in_own_class = len(self._own_classes) > self._filled
        if is_in_own_class and module == "dataclasses":
            return _Unused
        try:
            target = super().find_class(module, name)
        except AttributeError, ImportError:
            if is_in_own_class and module.partition(".")[0] in sys.stdlib_module_names:
                return _Unused
            raise
        if module.partition(".")[0] != "cloudpickle":
            return target
        return {
            _MAKE_BUILTIN_TYPE: lambda kind: _Unused if kind == "CodeType" else target(kind),
            _MAKE_FUNCTION: self._make_function,
            _FILL_FUNCTION: _Unused,
            _FILL_CLASS: partial(self._fill_class, target),
        }.get(name, target)

    def _make_function(self, *arguments: object) -> _Unused:
        if len(self._own_classes) == self._filled:
            raise pickle.UnpicklingError(
                f"it holds a lambda, or a function or class of a script, that only {self._python} can run. Use that "
                "version, and move such code to a module that programs import"
            )
        return _Unused()

    def _fill_class(self, fill: Callable[..., type], target: type, state: object) -> type:
        self._filled += target in self._own_classes
        return fill(target, state)


def _make_class(own_classes: list[type], make_copy: Callable[..., type], *arguments: Any) -> type:
    """Return the script's own class of the stored name, noted in `own_classes`, or else cloudpickle's copy."""
    _, name, _, namespace, *_ = arguments
    own = _script_class(namespace.get("__module__"), namespace.get("__qualname__", name))
    if own is None or issubclass(own, enum.Enum):
        return make_copy(*arguments)
    own_classes.append(own)
    return own


def _make_enum(own_classes: list[type], make_copy: Callable[..., type], *arguments: Any) -> type:
    _, _, qualified_name, _, module, *_ = arguments
    own = _script_class(module, qualified_name)
    if own is None or not issubclass(own, enum.Enum):
        return make_copy(*arguments)
    own_classes.append(own)
    return own


def _fill_class(own_classes: list[type], fill: Callable[..., type], target: type, state: object) -> type:
    """Keep the methods and attributes of the script's own class; the stored ones may be outdated."""
    return target if target in own_classes else fill(target, state)


_REPLACEMENTS: Final[dict[str, Callable[..., type]]] = {
    MAKE_CLASS: _make_class,
    _MAKE_ENUM: _make_enum,
    _FILL_CLASS: _fill_class,
}


def _script_class(module: object, qualified_name: str) -> type | None:
    """The class that the running script defines under this name, if the stored class was a script's too."""
    if module not in _SCRIPT_MODULES:
        return None
    target: object = sys.modules.get("__main__")
    for part in qualified_name.split("."):
        target = getattr(target, part, None)
    return target if isinstance(target, type) and target.__module__ in _SCRIPT_MODULES else None
