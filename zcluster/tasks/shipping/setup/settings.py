"""Copy settings of the interpreter and of well-known libraries from a program to its runners.

Settings are read from the running program, so it does not matter where or how it has set them. No library is imported
just to read its settings.
"""

from __future__ import annotations

import gc
import importlib
import os
import re
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster import platform
from zcluster.tasks.shipping.pickling.placeholders import warn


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
    return {name: value for name, value in numpy.get_printoptions().items() if name != "override_repr"}


def _read_pandas(config: Any) -> dict[str, Any]:
    return {
        name: config.get_option(name) for name in config._registered_options if name not in config._deprecated_options
    }


def _write_pandas(config: Any, options: dict[str, Any]) -> None:
    for name, ours in _read_pandas(config).items():
        if options.get(name, ours) != ours:
            config.set_option(name, options[name])


def _read_plot_settings(matplotlib: Any) -> dict[str, Any]:
    """Bypass the class of `rcParams`, which would choose a backend if there is none yet."""
    return {name: value for name, value in dict.items(matplotlib.rcParams) if type(value) is not object}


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
    "NumPy print options": Setting("numpy", _read_print_options, lambda m, v: m.set_printoptions(**v), early=False),
    "scikit-learn settings": Setting("sklearn", lambda m: m.get_config(), lambda m, v: m.set_config(**v), early=False),
    "pandas options": Setting("pandas._config.config", _read_pandas, _write_pandas, early=False),
    "Matplotlib settings": Setting("matplotlib", _read_plot_settings, lambda m, v: dict.update(m.rcParams, v), False),
    "thread limits": Setting("threadpoolctl", _read_thread_limits, _write_thread_limits, early=False),
    "NumPy seed": Setting("numpy.random", lambda m: m.get_state(), lambda m, v: m.set_state(v), early=False),
}
ON_REQUEST: Final = frozenset(("thread limits", "NumPy seed", "pandas options", "Matplotlib settings"))
"""Read only if the script may have set them: unset seeds must differ, and the others are slow to read or to write."""
COVERED: Final = re.compile(
    r"(numpy\.(seterr|set_printoptions)|sklearn\.set_config|socket\.setdefaulttimeout|pandas\.set_option"
    r"|matplotlib(\.pyplot)?\.(rc|rcParams(\.update)?|style\.use)|matplotlib\.style\.use)$"
)
"""The calls whose whole effect is among the settings."""


def read(requested: set[str]) -> dict[str, Any]:
    """Return the settings of this process by name."""
    values = {}
    for name, setting in SETTINGS.items():
        module = sys.modules.get(setting.module)
        if module is not None and (name not in ON_REQUEST or name in requested):
            try:
                values[name] = setting.read(module)
            except (AttributeError, OSError) as error:  # the module is still being imported, or is another of this name
                if name in requested:
                    warn(f"any change of the {name}", f"{type(error).__name__}: {error}")
    return values


def write(name: str, value: Any) -> None:
    """Apply a setting. Raises: any error of the library."""
    setting = SETTINGS[name]
    setting.write(importlib.import_module(setting.module), value)


def is_default(name: str, value: Any) -> bool:
    """Return whether a library's setting has its default value, so that a runner need not import the library."""
    default = _DEFAULTS.get(name)
    return default is not None and bool(default(value))


_DECIMAL_DEFAULT: Final = "Context(prec=28, rounding=ROUND_HALF_EVEN, Emin=-999999, Emax=999999, capitals=1, clamp=0, "
_PRINT_DEFAULTS: Final = {
    **{"edgeitems": 3, "threshold": 1000, "floatmode": "maxprec", "precision": 8, "suppress": False},
    **{"linewidth": 75, "nanstr": "nan", "infstr": "inf", "sign": "-", "legacy": False, "formatter": None},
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
