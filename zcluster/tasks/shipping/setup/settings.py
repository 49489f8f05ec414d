"""Copy settings of the interpreter and of well-known libraries from a program to its runners.

Settings are read from the running program, so it does not matter where or how it has set them. No library is imported
just to read its settings.

The standard library's settings are those of `sys` (recursion limit, integer digits, switch interval, `dlopen` flags),
the decimal context, the locale, the umask, the socket timeout, the garbage collector, the ignored signals, the stack
size of threads, the size of CSV fields, and the `ATTRIBUTES`. `REGISTRIES` lists its tables, and `environment` has the
rest. The libraries' settings are `django.setup()` and `override_settings`, the limits of threadpoolctl, and the
settings of NumPy, pandas, Matplotlib, scikit-learn, PyTorch, JAX and Dask.

These stay out, although a call at the top of the script may be repeated:

    what the system keeps for a process   resource limits, priority, user, timers, signal masks, C's gettext and syslog
    what runs or watches a process        `atexit`, hooks for imports, forks, audits and exceptions, tracers,
                                          `tracemalloc`, asyncio's policy, the start method of `multiprocessing`
    what belongs to a thread              context variables, the event loop
    what changes only diagnostics         debug levels, `sys.tracebacklimit`, the flags of `logging` and of test runners
    what needs a desktop or a terminal    `webbrowser`, `readline`, `curses`, `tkinter`
    what a method changes in its object   `register` of an abstract class, the handlers of a `ContentManager`

An object in a setting that cannot be sent becomes a placeholder. `applying` handles a setting that cannot be written.
"""

import binascii
import functools
import gc
import importlib
import os
import re
import signal
import sys
import sysconfig
import types
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from operator import attrgetter, call
from typing import Any, Final, NamedTuple

from zcluster.host import platform
from zcluster.tasks.shipping.globals import merging
from zcluster.tasks.shipping.pickling import caches, rebuild
from zcluster.tasks.shipping.pickling.placeholders import FORK, Unavailable, is_unavailable, warn
from zcluster.tasks.shipping.setup import environment, registries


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


def _write_locale(locale: Any, names: str) -> None:
    """Python sets only LC_CTYPE by itself. A runner in a container may lack that locale, and still serve."""
    try:
        locale.setlocale(locale.LC_ALL, names)
    except locale.Error as error:
        if not re.fullmatch(r"LC_CTYPE=[^;]+(;\w+=C)+", names):
            raise
        warn("the locale", str(error))


def _read_stack_size(threading: Any) -> int:
    size: int = threading.stack_size()  # which also resets it
    threading.stack_size(size)
    return size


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
        if is_unavailable(options.get(name)) or is_unavailable(ours) or options.get(name, ours) != ours:
            config.set_option(name, options.get(name, ours))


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


def _read_jax(jax: Any) -> dict[str, Any]:
    """Return the options, also those of a `with` block. A device cannot be pickled, so it becomes (platform, id)."""
    options: dict[str, Any] = jax.config.values
    if hasattr(device := options.get("jax_default_device"), "platform"):
        options["jax_default_device"] = device.platform, device.id  # type: ignore[union-attr]
    return options


def _write_jax(jax: Any, name: str, value: Any) -> None:
    """Skip an equal value, which JAX may refuse after its first computation, and an option of an unimported module."""
    if _read_jax(jax).get(name, value) != value:
        if name == "jax_default_device" and type(value) is tuple:
            value = {device.id: device for device in jax.devices(value[0])}[value[1]]
        jax.config.update(name, value)


def _torch_setting(reader: str, writer: str) -> Setting:
    return Setting("torch", lambda m: getattr(m, reader)(), lambda m, v: getattr(m, writer)(v), early=False)


def _sums_to(*checksums: int) -> Callable[[Any, Any], bool]:
    """Recognize a new interpreter's table without a copy of it. If a later Python has another, that is merely sent."""
    return lambda _, table: binascii.crc32(repr(table).encode()) in checksums


ATTRIBUTES: Final[dict[str, dict[str, Any]]] = {
    "calendar": {"c._firstweekday": 0},
    "copyreg": {"_extension_registry": {}, "_inverted_registry": {}},
    "email.charset": {
        "CHARSETS": _sums_to(0xD4CD82EB, 0x4725FF04),
        "ALIASES": _sums_to(0x5B9A280, 0x6D673458),
        "CODEC_MAP": _sums_to(0x95DE971),
    },
    "gettext": {"_current_domain": "messages", "_localedirs": {}},
    "reprlib": {"aRepr.__dict__": lambda m, limits: limits == vars(m.Repr())},
    "ssl": {"_create_default_https_context": lambda m, factory: factory is m.create_default_context},
    "tarfile": {"TarFile.extraction_filter": None},
    "tempfile": {"tempdir": lambda m, path: path in (None, m._candidate_tempdir_list()[0].rstrip("/"))},
    "urllib.parse": dict.fromkeys(("uses_netloc", "uses_params", "uses_relative"), lambda *_: False),
    "xml.dom.domreg": {"registered": {}},
    "xml.etree.ElementTree": {"_namespace_map": _sums_to(0x3321514)},
    "xml.sax": {"default_parser_list": ["xml.sax.expatreader"]},
    "zoneinfo": {"_tzpath.TZPATH": lambda _, path: ":".join(path) == sysconfig.get_config_var("TZPATH")},
}
"""Where modules of the standard library keep their settings, each with its default or a test for that."""
_written: Final[dict[tuple[str, str], Any]] = {}
"""In a runner, the tables among the `ATTRIBUTES` as the program had them last."""


def _has_default(module: Any, path: str, value: Any) -> bool:
    default = ATTRIBUTES[module.__name__][path]
    return bool(default(module, value) if callable(default) else value == default)


def _read_attributes(module: Any) -> dict[str, Any]:
    return {path: _copy(attrgetter(path)(module)) for path in ATTRIBUTES[module.__name__]}


def _write_attributes(module: Any, values: dict[str, Any]) -> None:
    """A table is filled in place, and keeps the entries that this process has added."""
    for path, value in values.items():
        *way, name = path.split(".")
        owner = functools.reduce(getattr, way, module)
        ours = getattr(owner, name)
        if type(value) not in (dict, list):
            is_method = isinstance(owner, type) and type(value) is types.FunctionType
            setattr(owner, name, staticmethod(value) if is_method else value)
            continue
        before = _written.get((module.__name__, path), _copy(ours) if _has_default(module, path, ours) else ())
        _written[module.__name__, path] = value
        added = [key for key in ours if key not in value and key not in before]
        merging.refill(ours, value + added if type(value) is list else value | {key: ours[key] for key in added})


_OF_ATTRIBUTES: Final = {
    f"settings of {name}": Setting(name, _read_attributes, _write_attributes) for name in ATTRIBUTES
}
_REDIRECTION: Final = "zcluster.jobs.databases.redirection"
SETTINGS: Final = {
    "recursion limit": Setting("sys", lambda m: m.getrecursionlimit(), lambda m, v: m.setrecursionlimit(v)),
    "integer digits": Setting("sys", lambda m: m.get_int_max_str_digits(), lambda m, v: m.set_int_max_str_digits(v)),
    "switch interval": Setting("sys", lambda m: m.getswitchinterval(), lambda m, v: m.setswitchinterval(v)),
    "dlopen flags": Setting("sys", lambda m: m.getdlopenflags(), lambda m, v: m.setdlopenflags(v)),
    "stack size": Setting("threading", _read_stack_size, lambda m, v: m.stack_size(v)),
    "umask": Setting("os", _read_umask, lambda _, v: os.umask(v)),
    "garbage collector": Setting("gc", lambda _: (gc.isenabled(), gc.get_threshold()), _write_collector),
    "ignored signals": Setting("signal", _read_ignored_signals, _write_ignored_signals),
    "locale": Setting("_locale", lambda m: m.setlocale(m.LC_ALL), _write_locale),
    "socket timeout": Setting("socket", lambda m: m.getdefaulttimeout(), lambda m, v: m.setdefaulttimeout(v)),
    "CSV field size": Setting("_csv", lambda m: m.field_size_limit(), lambda m, v: m.field_size_limit(v)),
    "decimal context": Setting("decimal", _read_decimal, _write_decimal),
    "warning filters": Setting("warnings", environment.read_script_filters, environment.write_script_filters, False),
    **_OF_ATTRIBUTES,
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
    "archive format": Registry("shutil", registries.read_archive_formats, registries.write_archive_format),
    "reducer": Registry("copyreg", registries.read_reducers, registries.write_reducer),
    "opener": Registry("urllib.request", registries.read_opener, registries.write_opener),
    "codec error handler": Registry("codecs", registries.read_error_handlers, registries.write_error_handler),
    "codec search function": Registry("codecs", registries.read_search_functions, registries.write_search_function),
    "signal handler": Registry("signal", registries.read_signal_handlers, registries.write_signal_handler),
    "translation": Registry("gettext", registries.read_translations, registries.write_translation),
    "cleared cache": Registry("functools", lambda _: caches.counts, caches.clear),
    "JAX option": Registry("jax", _read_jax, _write_jax, early=True),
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
    "calendar.setfirstweekday": "settings of calendar",
    "xml.etree.ElementTree.register_namespace": "settings of xml.etree.ElementTree",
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
    if "django.conf" in sys.modules:  # a Django test's own pool is kept from the real databases too
        importlib.import_module(_REDIRECTION)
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
_GLANCES: Final[dict[str, Callable[[Any], Any] | str | None]] = {
    "recursion limit": "getrecursionlimit",
    "integer digits": "get_int_max_str_digits",
    "switch interval": "getswitchinterval",
    "dlopen flags": "getdlopenflags",
    "garbage collector": "isenabled get_threshold",
    "socket timeout": "getdefaulttimeout",
    "decimal context": lambda decimal: _decimal_fields(decimal.getcontext()),
    "NumPy print options": lambda numpy: numpy.get_printoptions(),
    "pandas options": attrgetter("_global_config"),
    "Matplotlib settings": lambda matplotlib: list(dict.values(matplotlib.rcParams)),
    "Dask configuration": attrgetter("config"),
    "JAX option": lambda jax: list(map(attrgetter("value"), jax.config._value_holders.values())),
    "SQLite adapter": attrgetter("adapters"),
    "SQLite converter": attrgetter("converters"),
    "CSV dialect": lambda _: sys.modules["_csv"]._dialects,
    "MIME table": lambda mimetypes: mimetypes._db and tuple(map(len, mimetypes._db.types_map)),
    "thread limits": lambda _: [pool.get_num_threads() for pool in _thread_pools(len(sys.modules))],
    "warning filters": lambda _: environment.current_filters(),
    "archive format": attrgetter("_ARCHIVE_FORMATS", "_UNPACK_FORMATS"),
    "reducer": attrgetter("dispatch_table"),
    "opener": lambda request: (request._opener, getattr(request._opener, "addheaders", None)),
    **{name: attrgetter(*ATTRIBUTES[setting.module]) for name, setting in _OF_ATTRIBUTES.items()},
    **dict.fromkeys(("umask", "stack size", "ignored signals", "signal handler", "translation")),
    **dict.fromkeys(("NumPy seed", "Matplotlib backend")),
}
"""Quick substitutes for the readers of settings. A string names functions of the module that need no argument.
None: the setting is not compared at each submit."""


class Probe:
    """Tells in microseconds whether the named settings are still as they were at the last `sample`."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = list(names)
        self._glances: list[Callable[[], Any]] = []
        self._seen: list[Any] = []
        self._absent: set[str] = set()
        self._module_count = 0  # when `sys.modules` last had none of the absent ones

    def sample(self, requested: set[str]) -> None:
        self._glances, self._seen, self._absent, self._module_count = [], [], set(), 0
        for name in self._names:
            setting = setting_of(name)
            glance = _GLANCES.get(name, setting.read)
            module = sys.modules.get(setting.module)
            if module is None:
                self._absent.add(setting.module)
            elif glance is not None and (name not in ON_REQUEST or name in requested):
                with suppress(AttributeError, LookupError, OSError):  # see `read`
                    if isinstance(glance, str):
                        bound = [getattr(module, one) for one in glance.split()]
                    else:
                        bound = [functools.partial(glance, module)]
                    seen = map(call, bound)
                    self._seen += [tuple(map(_copy, one)) if type(one) is tuple else _copy(one) for one in seen]
                    self._glances += bound

    def unchanged(self) -> bool:
        if (count := len(sys.modules)) != self._module_count:
            if not sys.modules.keys().isdisjoint(self._absent):
                return False
            self._module_count = count
        return list(map(call, self._glances)) == self._seen


def read_slow() -> list[Any]:
    """Return the settings of the process that take longer to read than a whole submit, so that `Probe` omits them."""
    with suppress(Exception):  # see `read`
        return [read_one(name) for name in ("umask", "stack size", "ignored signals")]
    return []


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
    if name in SETTINGS and name not in _OF_ATTRIBUTES:
        return (SETTINGS[name].early,)
    return (True, False) if setting_of(name).early else (False,)


def setting_of(name: str) -> Setting | Registry:
    return SETTINGS.get(name) or REGISTRIES[kind_of(name)]


def load_part(name: str, data: bytes) -> Any:
    """Unpickle an object of a setting, or return a placeholder."""
    try:
        return rebuild.load(data)
    except Exception as error:
        return Unavailable(
            f"the program's {name} is not available here: {error}. Set it in an initializer, or pass {FORK}"
        )


def _has_placeholder(value: Any) -> bool:
    return any(map(_has_placeholder, value)) if type(value) in (tuple, list) else is_unavailable(value)


def write(name: str, value: Any, is_first: bool = False) -> None:
    """Apply a setting. At first, a placeholder does not replace the entry that an import has made in a registry.

    Raises:
        Exception: Any error of the library.
    """
    setting = setting_of(name)
    module = importlib.import_module(setting.module)
    if isinstance(setting, Setting):
        setting.write(module, value)
    elif is_unavailable(value[0]) or (is_first and _has_placeholder(value) and value[0] in setting.read(module)):
        warn(f"the {name}", "it cannot be sent", is_certain=False)
    else:
        setting.write(module, *value)


def is_default(name: str, value: Any) -> bool:
    """Return whether a library's setting has its default value, so that a runner need not import the library."""
    if name in _OF_ATTRIBUTES:
        return all(_has_default(sys.modules[SETTINGS[name].module], *item) for item in value.items())
    default = DEFAULTS.get(name)
    return default is not None and bool(default(value))


def has_default(name: str) -> bool:
    return name in DEFAULTS or name in _OF_ATTRIBUTES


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
