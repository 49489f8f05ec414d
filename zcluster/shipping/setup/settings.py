"""Copy settings of the interpreter and of well-known libraries from a program to its runners.

Settings are read from the running program, so it does not matter where or how it has set them. No library is imported
just to read its settings.

The interpreter's settings are the recursion limit, the decimal context, the locale, the umask, the socket timeout, the
garbage collector and the ignored signals. `registries` adds SQLite's adapters and converters, CSV dialects, MIME types
and codec error handlers. The libraries' settings are `django.setup()` and `override_settings`, the limits of
threadpoolctl, and the settings of NumPy, pandas, Matplotlib and scikit-learn.
"""

from __future__ import annotations

import functools
import gc
import importlib
import os
import re
import signal
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from operator import attrgetter, call
from typing import Any, Final, NamedTuple

from zcluster import platform
from zcluster.shipping.pickling.placeholders import warn
from zcluster.shipping.setup import registries


class Setting(NamedTuple):
    """`read(module)` returns a value that `write(module, value)` takes. `early`: the script's imports need it."""

    module: str
    read: Callable[[Any], Any]
    write: Callable[[Any, Any], object]
    early: bool = True


class Registry(NamedTuple):
    """A table whose entries are sent one by one, as settings named "REGISTRY for KEY".

    Attributes:
        module: the module that the functions get as their first argument.
        read: returns the entries.
        write: takes a key and its value.
        early: the entries are plain data, so they are written both before the script's imports, which may need them,
            and afterwards, because an import may overwrite them.
    """

    module: str
    read: Callable[[Any], registries.Entries]
    write: Callable[[Any, Any, Any], None]
    early: bool = False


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
    holder: Any = vars(conf.settings).get("_wrapped")
    while _is_override(conf, holder):
        holder = holder.default_settings
    given = None
    if type(holder) is conf.UserSettingsHolder:
        given = {name: value for name, value in vars(holder).items() if name.isupper()}
    return given, "django.apps" in sys.modules and sys.modules["django.apps"].apps.ready


def _write_django(conf: Any, value: tuple[dict[str, Any] | None, bool]) -> None:
    given, ready = value
    if given is not None and not conf.settings.configured:
        conf.settings.configure(**given)
        # The module that made this call in the program makes it again at its import, which Django would refuse.
        vars(conf.settings)["configure"] = lambda *_, **__: None
    if ready:
        importlib.import_module("django").setup()


def _is_override(conf: Any, holder: Any) -> bool:
    return type(holder) is conf.UserSettingsHolder and type(holder.default_settings) in (conf.Settings, type(holder))


def _read_django_overrides(conf: Any) -> dict[str, Any]:
    """Return the arguments of the `override_settings` that are in force."""
    holder: Any = vars(conf.settings).get("_wrapped")
    overrides: dict[str, Any] = {}
    while _is_override(conf, holder):
        overrides = {name: value for name, value in vars(holder).items() if name.isupper()} | overrides
        holder = holder.default_settings
    return overrides


_django_overrides: Final = ExitStack()


def _write_django_overrides(conf: Any, overrides: dict[str, Any]) -> None:
    _django_overrides.close()
    if overrides:
        _ = conf.settings.DEBUG  # loads the settings
        _django_overrides.enter_context(importlib.import_module("django.test").override_settings(**overrides))


def _read_thread_limits(threadpoolctl: Any) -> dict[str, int]:
    return {pool["filepath"]: pool["num_threads"] for pool in threadpoolctl.threadpool_info()}


def _write_thread_limits(threadpoolctl: Any, limits: dict[str, int]) -> None:
    for pool in threadpoolctl.ThreadpoolController().lib_controllers:
        if pool.filepath in limits:
            pool.set_num_threads(limits[pool.filepath])


def _read_print_options(numpy: Any) -> dict[str, Any]:
    return {name: value for name, value in numpy.get_printoptions().items() if name != "override_repr"}


def _read_pandas(config: Any) -> dict[str, Any]:
    names = [name for name in config._registered_options if name not in config._deprecated_options]
    return {name: functools.reduce(dict.__getitem__, name.split("."), config._global_config) for name in names}


def _write_pandas(config: Any, options: dict[str, Any]) -> None:
    for name, ours in _read_pandas(config).items():
        if options.get(name, ours) != ours:
            config.set_option(name, options[name])


def _read_plot_settings(matplotlib: Any, table: str = "rcParams") -> dict[str, Any]:
    """Return `rcParams` as a plain dictionary. Its own methods would choose a backend if there is none yet."""
    return {name: value for name, value in dict.items(getattr(matplotlib, table)) if name not in _OF_PLOT_BACKEND}


def _read_plot_backend(matplotlib: Any) -> dict[str, Any]:
    chosen = {name: dict.get(matplotlib.rcParams, name) for name in _OF_PLOT_BACKEND}
    return {name: value for name, value in chosen.items() if type(value) is not object}


_OF_PLOT_BACKEND: Final = ("backend", "backend_fallback", "interactive")


def _read_dask(config: Any) -> dict[str, Any]:
    """Return a copy, because the library's own dictionary would be pickled as a reference to the runner's."""
    return dict(config.merge(config.config))


def _torch_setting(reader: str, writer: str) -> Setting:
    return Setting("torch", lambda m: getattr(m, reader)(), lambda m, v: getattr(m, writer)(v), early=False)


_REDIRECTION: Final = "zcluster.databases.redirection"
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
    "test databases": Setting(_REDIRECTION, lambda m: m.read(), lambda m, v: m.write(v)),
    "test environment": Setting(_REDIRECTION, lambda m: m.read_environment(), lambda m, v: m.write_environment(v)),
    "Django overrides": Setting("django.conf", _read_django_overrides, _write_django_overrides, early=False),
    "NumPy error handling": Setting("numpy", lambda m: m.geterr(), lambda m, v: m.seterr(**v), early=False),
    "NumPy print options": Setting("numpy", _read_print_options, lambda m, v: m.set_printoptions(**v), early=False),
    "scikit-learn settings": Setting("sklearn", lambda m: m.get_config(), lambda m, v: m.set_config(**v), early=False),
    "pandas options": Setting("pandas._config.config", _read_pandas, _write_pandas, early=False),
    "Matplotlib settings": Setting("matplotlib", _read_plot_settings, lambda m, v: dict.update(m.rcParams, v), False),
    "Matplotlib backend": Setting("matplotlib", _read_plot_backend, lambda m, v: dict.update(m.rcParams, v), False),
    "thread limits": Setting("threadpoolctl", _read_thread_limits, _write_thread_limits, early=False),
    "NumPy seed": Setting("numpy.random", lambda m: m.get_state(), lambda m, v: m.set_state(v), early=False),
    "PyTorch threads": _torch_setting("get_num_threads", "set_num_threads"),
    "PyTorch default type": _torch_setting("get_default_dtype", "set_default_dtype"),
    "PyTorch gradient mode": _torch_setting("is_grad_enabled", "set_grad_enabled"),
    "Dask configuration": Setting("dask.config", _read_dask, lambda m, v: m.update(m.config, v), early=False),
}
REGISTRIES: Final = {
    "SQLite adapter": Registry("sqlite3", registries.read_adapters, registries.write_adapter),
    "SQLite converter": Registry("sqlite3", registries.read_converters, registries.write_converter),
    "CSV dialect": Registry("csv", registries.read_dialects, registries.write_dialect, early=True),
    "MIME table": Registry("mimetypes", registries.read_mime_types, registries.write_mime_type, early=True),
    "codec error handler": Registry("codecs", registries.read_error_handlers, registries.write_error_handler),
    "codec search function": Registry("codecs", registries.read_search_functions, registries.write_search_function),
    "signal handler": Registry("signal", registries.read_signal_handlers, registries.write_signal_handler),
    "translation": Registry("gettext", registries.read_translations, registries.write_translation),
}
CHANGED_BY: Final = {
    "sqlite3.register_adapter": "SQLite adapter",
    "sqlite3.register_converter": "SQLite converter",
    "csv.register_dialect": "CSV dialect",
    "csv.unregister_dialect": "CSV dialect",
    "mimetypes.add_type": "MIME table",
    "mimetypes.init": "MIME table",
    "codecs.register_error": "codec error handler",
    "codecs.register": "codec search function",
    "codecs.unregister": "codec search function",
    "signal.signal": "signal handler",
    "gettext.install": "translation",
    "gettext.translation": "translation",
    "torch.set_num_threads": "PyTorch threads",
    "torch.set_default_dtype": "PyTorch default type",
    "torch.set_grad_enabled": "PyTorch gradient mode",
    "dask.config.set": "Dask configuration",
}
"""Functions whose whole effect is one setting. A call is still repeated if it can be, because a later import may depend
on it. Otherwise the setting is requested."""
ON_REQUEST: Final = frozenset(
    (
        *("thread limits", "NumPy seed", "Matplotlib backend", "Dask configuration", "PyTorch threads"),
        *("codec error handler", "codec search function", "signal handler", "translation"),
    )
)
"""Read only if the script may have set them. Unset seeds must differ, a server's signal handlers are not for its tasks,
and the others are slow to read or to write."""
COVERED: Final = re.compile(
    r"(numpy\.(seterr|set_printoptions)|sklearn\.set_config|socket\.setdefaulttimeout|pandas\.set_option"
    r"|matplotlib(\.pyplot)?\.(rc|rcParams(\.update)?|style\.use)|matplotlib\.style\.use)$"
)
"""The calls whose whole effect is among the settings."""


def read(requested: set[str]) -> dict[str, Any]:
    """Return the settings of this process by name."""
    values = {}
    for name, setting in (SETTINGS | REGISTRIES).items():
        module = sys.modules.get(setting.module)
        if module is not None and (name not in ON_REQUEST or name in requested):
            try:
                if isinstance(setting, Registry):
                    values.update(_named_entries(name, setting.read(module)))
                else:
                    values[name] = setting.read(module)
            except (AttributeError, LookupError, OSError) as error:  # the module is half imported, or is another one
                if name in requested:
                    warn(f"any change of the {name}", f"{type(error).__name__}: {error}")
    return values


def read_one(name: str) -> Any:
    return SETTINGS[name].read(importlib.import_module(SETTINGS[name].module))


@functools.lru_cache(maxsize=1)
def _thread_pools(module_count: int) -> Any:
    """Return the loaded thread pools. Finding them takes milliseconds, so it is repeated only after an import."""
    return sys.modules["threadpoolctl"].ThreadpoolController().lib_controllers


_decimal_fields: Final = attrgetter("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")
_GLANCES: Final[dict[str, Callable[[Any], Any] | None]] = {
    "decimal context": lambda decimal: list(_decimal_fields(decimal.getcontext())),
    "NumPy print options": lambda numpy: numpy.get_printoptions(),
    "pandas options": attrgetter("_global_config"),
    "Matplotlib settings": lambda matplotlib: list(dict.values(matplotlib.rcParams)),
    "Dask configuration": attrgetter("config"),
    "SQLite adapter": attrgetter("adapters"),
    "SQLite converter": attrgetter("converters"),
    "CSV dialect": lambda _: sys.modules["_csv"]._dialects,
    "MIME table": lambda mimetypes: mimetypes._db and tuple(map(len, mimetypes._db.types_map)),
    "thread limits": lambda _: [pool.get_num_threads() for pool in _thread_pools(len(sys.modules))],
    **dict.fromkeys(("umask", "ignored signals", "signal handler", "translation", "NumPy seed", "Matplotlib backend")),
}
"""Quick substitutes for the readers of settings. None: the setting is not compared at each submit."""


class Probe:
    """Tells in microseconds whether the named settings are still as they were at the last `sample`."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = list(names)
        self._glances: list[Callable[[Any], Any]] = []
        self._modules: list[Any] = []
        self._seen: list[Any] = []
        self._absent: set[str] = set()

    def sample(self, requested: set[str]) -> None:
        self._glances, self._modules, self._seen, self._absent = [], [], [], set()
        for name in self._names:
            setting = SETTINGS.get(name) or REGISTRIES[name]
            glance: Callable[[Any], Any] | None = _GLANCES.get(name, setting.read)
            module = sys.modules.get(setting.module)
            if module is None:
                self._absent.add(setting.module)
            elif glance is not None and (name not in ON_REQUEST or name in requested):
                with suppress(AttributeError, LookupError, OSError):  # see `read`
                    self._seen.append(_copy(glance(module)))
                    self._glances.append(glance)
                    self._modules.append(module)

    def unchanged(self) -> bool:
        return list(map(call, self._glances, self._modules)) == self._seen and sys.modules.keys().isdisjoint(
            self._absent
        )


def _copy(value: Any) -> Any:
    """Copy nested mappings and lists, but not the objects in them."""
    if isinstance(value, Mapping):
        return {key: _copy(one) for key, one in value.items()}
    return list(map(_copy, value)) if type(value) is list else value


_entry_names: Final[dict[str, dict[Any, str]]] = {}
"""The names of all entries that were ever read, by registry and key, so that a removal reaches the runners, too."""


def _named_entries(registry: str, entries: registries.Entries) -> dict[str, tuple[Any, Any]]:
    """Return (key, value) by setting name for each entry ever read. The value of a removed entry is None."""
    names = _entry_names.setdefault(registry, {})
    for key in entries:
        if key not in names:
            label = f"{key!r} at {id(key):#x}" if callable(key) else repr(key)  # a class may be defined again
            names[key] = f"{registry} for {label}"
    return {name: (key, entries.get(key)) for key, name in names.items()}


def kind_of(name: str) -> str:
    """Return the name of an entry's registry, or the name itself for any other setting."""
    return name.partition(" for ")[0]


def phases(name: str) -> tuple[bool, ...]:
    """Return when a setting is written: True stands for before the script's imports, and False for after them."""
    if name in SETTINGS:
        return (SETTINGS[name].early,)
    if REGISTRIES[kind_of(name)].early:
        return (True, False)
    return (False,)


def write(name: str, value: Any) -> None:
    """Apply a setting.

    Raises:
        Exception: Any error of the library.
    """
    if name in SETTINGS:
        setting = SETTINGS[name]
        setting.write(importlib.import_module(setting.module), value)
    else:
        registry = REGISTRIES[kind_of(name)]
        registry.write(importlib.import_module(registry.module), *value)


def is_default(name: str, value: Any) -> bool:
    """Return whether a library's setting has its default value, so that a runner need not import the library."""
    default = DEFAULTS.get(name)
    return default is not None and bool(default(value))


_DECIMAL_DEFAULT: Final = "Context(prec=28, rounding=ROUND_HALF_EVEN, Emin=-999999, Emax=999999, capitals=1, clamp=0, "
_PRINT_DEFAULTS: Final = {
    **{"edgeitems": 3, "threshold": 1000, "floatmode": "maxprec", "precision": 8, "suppress": False},
    **{"linewidth": 75, "nanstr": "nan", "infstr": "inf", "sign": "-", "legacy": False, "formatter": None},
}


def _is_default_context(context: Any) -> bool:
    traps = {trap.__name__ for trap, enabled in context.traps.items() if enabled}
    return repr(context).startswith(_DECIMAL_DEFAULT) and traps == {"InvalidOperation", "DivisionByZero", "Overflow"}


def _are_default_options(options: dict[str, Any]) -> bool:
    registered = sys.modules["pandas._config.config"]._registered_options
    return all(value == registered[name].defval for name, value in options.items())


DEFAULTS: Final[dict[str, Callable[[Any], object]]] = {
    "decimal context": lambda contexts: all(map(_is_default_context, contexts)),
    "Django settings": lambda value: value == (None, False),
    "NumPy error handling": lambda value: (
        value == {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"}
    ),
    "test databases": lambda places: not places,
    "test environment": lambda arguments: not arguments,
    "Django overrides": lambda overrides: not overrides,
    "pandas options": _are_default_options,
    "Matplotlib settings": lambda value: value == _read_plot_settings(sys.modules["matplotlib"], "rcParamsOrig"),
    "PyTorch gradient mode": bool,
    "PyTorch default type": lambda value: str(value) == "torch.float32",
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
