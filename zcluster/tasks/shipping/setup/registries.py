"""Read and write the registries of the standard library, entry by entry.

`settings` sends each entry as a setting of its own. So an entry that cannot be pickled costs no other, and a runner
keeps the entries that its imports or its initializer have added. A reader leaves out what a new interpreter has anyway,
and a writer removes the entry if its value is None.
"""

import builtins
import copy
import encodings
import functools
import gc
import os
import signal
import types
from collections.abc import Callable
from typing import Any, Final

from zcluster.tasks.shipping.pickling.placeholders import is_unavailable
from zcluster.tasks.shipping.pickling.plain import Evaluated
from zcluster.tasks.shipping.setup.own_modules import is_own_function

Entries = dict[Any, Any]

TASK_SIGNALS: Final = (
    *("SIGALRM", "SIGVTALRM", "SIGPROF", "SIGPIPE", "SIGXCPU"),
    *("SIGFPE", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"),
)
"""The signals that a task may handle. A runner needs the others itself."""
_DIALECT_FIELDS: Final = (
    *("delimiter", "doublequote", "escapechar", "lineterminator"),
    *("quotechar", "quoting", "skipinitialspace", "strict"),
)
_STOCK_DIALECTS: Final = {
    "excel": (",", True, None, "\r\n", '"', 0, False, False),
    "excel-tab": ("\t", True, None, "\r\n", '"', 0, False, False),
    "unix": (",", True, None, "\n", '"', 1, False, False),
}
_STOCK_FORMATS: Final = ("tar", "gztar", "bztar", "xztar", "zstdtar", "zip")
_STOCK_ERROR_HANDLERS: Final = (
    *("strict", "ignore", "replace", "xmlcharrefreplace", "backslashreplace"),
    *("namereplace", "surrogateescape", "surrogatepass"),
)


def _put(table: Entries, key: Any, value: Any) -> None:
    if value is None:
        table.pop(key, None)
    else:
        table[key] = value


# -- sqlite3 -----------------------------------------------------------------------------------------------------------
def _is_stock_of_sqlite(function: Any) -> bool:
    return type(function) is types.FunctionType and function.__module__ == "sqlite3.dbapi2"


def read_adapters(sqlite3: Any) -> Entries:
    return {key[0]: adapter for key, adapter in sqlite3.adapters.copy().items() if not _is_stock_of_sqlite(adapter)}


def write_adapter(sqlite3: Any, kind: type, adapter: Any) -> None:
    if adapter is None:
        sqlite3.adapters.pop((kind, sqlite3.PrepareProtocol), None)
    else:
        sqlite3.register_adapter(kind, adapter)  # for a built-in type, this call also sets a hidden flag


def read_converters(sqlite3: Any) -> Entries:
    return {name: one for name, one in sqlite3.converters.copy().items() if not _is_stock_of_sqlite(one)}


def write_converter(sqlite3: Any, name: str, converter: Any) -> None:
    _put(sqlite3.converters, name, converter)


# -- csv ---------------------------------------------------------------------------------------------------------------
def read_dialects(csv: Any) -> Entries:
    entries: Entries = dict.fromkeys(_STOCK_DIALECTS)
    for name in csv.list_dialects():
        dialect = csv.get_dialect(name)
        entries[name] = tuple(getattr(dialect, field) for field in _DIALECT_FIELDS)
    return {name: values for name, values in entries.items() if values != _STOCK_DIALECTS.get(name)}


def write_dialect(csv: Any, name: str, values: tuple[Any, ...] | None) -> None:
    if values is not None:
        csv.register_dialect(name, **dict(zip(_DIALECT_FIELDS, values, strict=True)))
    elif name in csv.list_dialects():
        csv.unregister_dialect(name)


# -- mimetypes ---------------------------------------------------------------------------------------------------------
def _mime_tables(database: Any) -> dict[str, Entries]:
    return {
        "type": database.types_map[True],
        "common type": database.types_map[False],
        "extensions": database.types_map_inv[True],
        "common extensions": database.types_map_inv[False],
        "suffix": database.suffix_map,
        "encoding": database.encodings_map,
    }


@functools.cache
def _stock_mime_tables(mimetypes: Any) -> dict[str, Entries]:
    return _mime_tables(mimetypes.MimeTypes([path for path in mimetypes.knownfiles if os.path.isfile(path)]))


def read_mime_types(mimetypes: Any) -> Entries:
    if mimetypes._db is None:  # the module has not been used
        return {}
    entries = {}
    for name, table in _mime_tables(mimetypes._db).items():
        stock = _stock_mime_tables(mimetypes)[name]
        if table != stock:
            entries.update({(name, key): table.get(key) for key in table | stock if table.get(key) != stock.get(key)})
    return entries


def write_mime_type(mimetypes: Any, place: tuple[str, str], value: Any) -> None:
    if mimetypes._db is None:
        mimetypes.init()
    table, key = place
    _put(_mime_tables(mimetypes._db)[table], key, value)


# -- shutil and copyreg ------------------------------------------------------------------------------------------------
def _format_tables(shutil: Any) -> dict[str, Entries]:
    return {"packing": shutil._ARCHIVE_FORMATS, "unpacking": shutil._UNPACK_FORMATS}


def read_archive_formats(shutil: Any) -> Entries:
    entries: Entries = {}
    for use, table in _format_tables(shutil).items():
        for name, entry in ({"tar": None, "gztar": None, "zip": None} | table).items():
            function = entry and entry[0 if use == "packing" else 1]
            if name not in _STOCK_FORMATS or getattr(function, "__module__", None) != "shutil":
                entries[use, name] = entry
    return entries


def write_archive_format(shutil: Any, place: tuple[str, str], entry: Any) -> None:
    _put(_format_tables(shutil)[place[0]], place[1], entry)
    # An import or the initializer may register the same format again, which `shutil` would refuse.
    shutil._check_unpack_options = lambda *_: None


def read_reducers(copyreg: Any) -> Entries:
    """Return the program's own reducers. Those of a library come with its import."""
    return {kind: reducer for kind, reducer in copyreg.dispatch_table.copy().items() if is_own_function(reducer)}


def write_reducer(copyreg: Any, kind: type, reducer: Any) -> None:
    _put(copyreg.dispatch_table, kind, reducer)


# -- urllib ------------------------------------------------------------------------------------------------------------
def _shape(handler: Any) -> tuple[object, ...]:
    """Return a value that is equal for two handlers that `build_opener()` has made."""
    data = {name: value for name, value in vars(handler).items() if name != "parent" and not callable(value)}
    context = data.pop("_context", None)
    return type(handler), data, context and (context.verify_mode, context.check_hostname, context.post_handshake_auth)


@functools.cache
def _stock_opener(request: Any) -> tuple[Any, list[Any]]:
    opener = request.build_opener()
    return opener.addheaders, list(map(_shape, opener.handlers))


def read_opener(request: Any) -> Entries:
    """Return the headers and handlers of an installed opener. The stock ones may hold what cannot be pickled."""
    opener = request._opener
    if type(opener) is not request.OpenerDirector:
        return {} if opener is None else {"urlopen": opener}
    stock = _stock_opener(request)
    if (opener.addheaders, list(map(_shape, opener.handlers))) == stock:
        return {}
    handlers: list[Any] = []
    for handler in opener.handlers:
        if type(handler) is request.ProxyHandler:
            handlers.append(Evaluated(request.ProxyHandler, handler.proxies))
        elif _shape(handler) in stock[1]:
            handlers.append(Evaluated(type(handler)))
        else:
            handlers.append(copy.copy(handler))
            handlers[-1].parent = None
    return {"urlopen": (opener.addheaders, *handlers)}


def write_opener(request: Any, _: str, opener: Any) -> None:
    if type(opener) is tuple:
        headers, *handlers = opener
        opener = next(filter(is_unavailable, handlers), request.OpenerDirector())
        if not is_unavailable(opener):
            opener.addheaders = headers
            for handler in handlers:
                opener.add_handler(handler)
    request.install_opener(opener)


# -- codecs ------------------------------------------------------------------------------------------------------------
def _holder_of(member: Any, is_wanted: Callable[[Any], bool]) -> Any:
    """Return the interpreter's container of `member`. Python has no function that lists codecs or error handlers.

    Raises:
        LookupError: this interpreter keeps it out of the garbage collector's sight.
    """
    was_frozen = gc.get_freeze_count() > 0
    gc.unfreeze()  # the search skips frozen objects
    try:
        holders = gc.get_referrers(member)
    finally:
        if was_frozen:
            gc.freeze()
    for holder in holders:
        if is_wanted(holder):
            return holder
    raise LookupError("the interpreter's registry cannot be found")


@functools.cache
def _error_handlers(codecs: Any) -> Any:
    """Return the interpreter's own dictionary. It is found once, because the search visits every object."""
    probe = functools.partial(codecs.strict_errors)
    name = "zcluster probe"
    codecs.register_error(name, probe)
    handlers = _holder_of(probe, lambda holder: type(holder) is dict and holder.get(name) is probe)
    del handlers[name]
    return handlers


def read_error_handlers(codecs: Any) -> Entries:
    return {
        name: handler
        for name, handler in _error_handlers(codecs).copy().items()
        if name not in _STOCK_ERROR_HANDLERS or type(handler) is not types.BuiltinFunctionType
    }


def write_error_handler(codecs: Any, name: str, handler: Any) -> None:
    if handler is not None:  # Python has no public way to remove one
        codecs.register_error(name, handler)


@functools.cache
def _search_functions() -> Any:
    first = encodings.search_function
    return _holder_of(first, lambda holder: type(holder) is list and holder[0] is first)


def read_search_functions(_: Any) -> Entries:
    return dict.fromkeys(_search_functions()[1:], True)


def write_search_function(codecs: Any, function: Any, is_registered: bool | None) -> None:
    """Register or unregister a codec search function. Unregistering first keeps it from being listed twice."""
    codecs.unregister(function)
    if is_registered:
        codecs.register(function)


# -- signal and gettext ------------------------------------------------------------------------------------------------
def read_signal_handlers(_: Any) -> Entries:
    handlers = {name: signal.getsignal(signal.Signals[name]) for name in TASK_SIGNALS}
    return {name: handler for name, handler in handlers.items() if callable(handler) or handler == signal.SIG_IGN}


def write_signal_handler(_: Any, name: str, handler: Any) -> None:
    signal.signal(signal.Signals[name], signal.SIG_DFL if handler is None else handler)


def read_translations(gettext: Any) -> Entries:
    """Return the functions that `install` has added to the built-in names."""
    methods = {name: value for name, value in vars(builtins).copy().items() if type(value) is types.MethodType}
    return {name: method for name, method in methods.items() if isinstance(method.__self__, gettext.NullTranslations)}


def write_translation(_: Any, name: str, function: Any) -> None:
    _put(vars(builtins), name, function)
