"""Copy settings of the interpreter and of well-known libraries from a program to its runners.

Settings are read from the running program, so it does not matter where or how it has set them. No library is imported
just to read its settings.
"""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster import platform


class Setting(NamedTuple):
    """`read(module)` returns a value that `write(module, value)` takes. `early`: the script's imports need it."""

    module: str
    read: Callable[[Any], Any]
    write: Callable[[Any, Any], object]
    early: bool = True


def _read_umask(_: Any) -> int:
    return platform.read_umask()


def _write_collector(_: Any, value: tuple[bool, tuple[int, ...]]) -> None:
    (gc.enable if value[0] else gc.disable)()
    gc.set_threshold(*value[1])


_PASSED_SIGNALS: Final = (signal.SIGHUP, signal.SIGQUIT, signal.SIGPIPE, signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2)


def _read_ignored_signals(_: Any) -> list[int]:
    return [int(number) for number in _PASSED_SIGNALS if signal.getsignal(number) == signal.SIG_IGN]


def _write_ignored_signals(_: Any, numbers: list[int]) -> None:
    for number in numbers:
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, signal.SIG_IGN)


def _read_decimal(decimal: Any) -> list[Any]:
    contexts = [decimal.getcontext().copy(), decimal.DefaultContext.copy()]
    for context in contexts:
        context.clear_flags()
    return contexts


def _write_decimal(decimal: Any, contexts: list[Any]) -> None:
    decimal.setcontext(contexts[0])
    for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps"):
        setattr(decimal.DefaultContext, name, getattr(contexts[1], name))


def _read_django(conf: Any) -> tuple[dict[str, Any] | None, bool]:
    """Return the arguments of `settings.configure`, if it was called, and whether `django.setup` was."""
    holder = vars(conf.settings).get("_wrapped")
    given = None
    if type(holder) is conf.UserSettingsHolder:
        given = {name: value for name, value in vars(holder).items() if name.isupper()}
    return given, "django.apps" in sys.modules and sys.modules["django.apps"].apps.ready


def _write_django(conf: Any, value: tuple[dict[str, Any] | None, bool]) -> None:
    given, ready = value
    if given is not None and not conf.settings.configured:
        conf.settings.configure(**given)
    if ready:
        importlib.import_module("django").setup()


def _read_thread_limits(threadpoolctl: Any) -> dict[str, int]:
    return {pool["filepath"]: pool["num_threads"] for pool in threadpoolctl.threadpool_info()}


def _write_thread_limits(threadpoolctl: Any, limits: dict[str, int]) -> None:
    for pool in threadpoolctl.ThreadpoolController().lib_controllers:
        if pool.filepath in limits:
            pool.set_num_threads(limits[pool.filepath])


def _read_print_options(numpy: Any) -> dict[str, Any]:
    """Leave out the formatter: it may be a function of the script, and comes with the statement that sets it."""
    return {name: value for name, value in numpy.get_printoptions().items() if not name.startswith(("format", "over"))}


def _write_print_options(numpy: Any, options: dict[str, Any]) -> None:
    numpy.set_printoptions(formatter=numpy.get_printoptions()["formatter"], **options)


SETTINGS: Final = {
    "recursion limit": Setting("sys", lambda m: m.getrecursionlimit(), lambda m, v: m.setrecursionlimit(v)),
    "integer digits": Setting("sys", lambda m: m.get_int_max_str_digits(), lambda m, v: m.set_int_max_str_digits(v)),
    "switch interval": Setting("sys", lambda m: m.getswitchinterval(), lambda m, v: m.setswitchinterval(v)),
    "umask": Setting("os", _read_umask, lambda _, v: os.umask(v)),
    "garbage collector": Setting("sys", lambda _: (gc.isenabled(), gc.get_threshold()), _write_collector),
    "ignored signals": Setting("signal", _read_ignored_signals, _write_ignored_signals),
    "locale": Setting("_locale", lambda m: m.setlocale(m.LC_ALL), lambda m, v: m.setlocale(m.LC_ALL, v)),
    "socket timeout": Setting("socket", lambda m: m.getdefaulttimeout(), lambda m, v: m.setdefaulttimeout(v)),
    "CSV field size": Setting("_csv", lambda m: m.field_size_limit(), lambda m, v: m.field_size_limit(v)),
    "decimal context": Setting("decimal", _read_decimal, _write_decimal),
    "Django settings": Setting("django.conf", _read_django, _write_django),
    "NumPy error handling": Setting("numpy", lambda m: m.geterr(), lambda m, v: m.seterr(**v), early=False),
    "NumPy print options": Setting("numpy", _read_print_options, _write_print_options, early=False),
    "scikit-learn settings": Setting("sklearn", lambda m: m.get_config(), lambda m, v: m.set_config(**v), early=False),
    "thread limits": Setting("threadpoolctl", _read_thread_limits, _write_thread_limits, early=False),
    "NumPy seed": Setting("numpy.random", lambda m: m.get_state(), lambda m, v: m.set_state(v), early=False),
}
ON_REQUEST: Final = frozenset(("thread limits", "NumPy seed"))
"""Read only if the script is known to set them: thread limits are slow to read, and unset seeds must differ."""


def read(requested: set[str]) -> dict[str, bytes]:
    """Return the pickled settings of this process by name; empty bytes for one that cannot be pickled."""
    values = {}
    for name, setting in SETTINGS.items():
        module = sys.modules.get(setting.module)
        if module is not None and (name not in ON_REQUEST or name in requested):
            with suppress(AttributeError, OSError):  # the module is still being imported, or is another of this name
                values[name] = _dump(setting.read(module))
    return values


def _dump(value: Any) -> bytes:
    try:
        return pickle.dumps(value, 5)
    except Exception:
        return b""


def write(name: str, data: bytes) -> None:
    """Apply a pickled setting. Raises: any error of the library, or of unpickling."""
    if not data:
        raise pickle.PicklingError("the value cannot be pickled")
    setting = SETTINGS[name]
    setting.write(importlib.import_module(setting.module), pickle.loads(data))


def is_default(name: str, data: bytes) -> bool:
    """Return whether a library's setting has its default value, so that a runner need not import the library."""
    default = _DEFAULTS.get(name)
    return default is not None and bool(data) and bool(default(pickle.loads(data)))


_DECIMAL_DEFAULT: Final = "Context(prec=28, rounding=ROUND_HALF_EVEN, Emin=-999999, Emax=999999, capitals=1, clamp=0, "
_PRINT_DEFAULTS: Final = {
    **{"edgeitems": 3, "threshold": 1000, "floatmode": "maxprec", "precision": 8, "suppress": False},
    **{"linewidth": 75, "nanstr": "nan", "infstr": "inf", "sign": "-", "legacy": False},
}


def _is_default_context(context: Any) -> bool:
    traps = {trap.__name__ for trap, enabled in context.traps.items() if enabled}
    return repr(context).startswith(_DECIMAL_DEFAULT) and traps == {"InvalidOperation", "DivisionByZero", "Overflow"}


_DEFAULTS: Final[dict[str, Callable[[Any], object]]] = {
    "decimal context": lambda contexts: all(map(_is_default_context, contexts)),
    "Django settings": lambda value: value == (None, False),
    "NumPy error handling": lambda value: (
        value == {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"}
    ),
    "NumPy print options": lambda value: value == _PRINT_DEFAULTS,
    "scikit-learn settings": lambda value: value == getattr(sys.modules.get("sklearn._config"), "_global_config", None),
}


def reseed() -> None:
    """Give a new runner its own random numbers. `random` does this by itself after a fork; NumPy does not."""
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        with suppress(Exception):
            sys.modules["torch"].default_generator.seed()
