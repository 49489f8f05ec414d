"""Give tasks the program's `logging` configuration.

    client    describe()    levels, and a token for each handler  -->  enter(...)      runner: a stand-in for each
              dump_code()   filters, formatters, record factory   -->  use_code(...)

Filters and formatters run in the runner, as in a `ProcessPoolExecutor`, because they may read the task's context
variables or its process. A stand-in for a plain `StreamHandler` on a standard stream writes the text there, in order
with what the task prints. Every other stand-in sends the record to the program's own handler (`log_channel`), so one
process writes and rotates each file. Filters and formatters that cannot be pickled run in the program.

A runner that is a fork of the program keeps the handlers that it has inherited. These write from the runner, and so
do the handlers that a module creates at import or that an initializer adds.
"""

import itertools
import logging
import pickle
import sys
import time
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping.pickling.placeholders import FORK
from zcluster.tasks.shipping.setup import log_channel
from zcluster.tasks.shipping.setup.log_channel import Token
from zcluster.transport import liveness

_STREAMS: Final = ("stdout", "stderr")
_NO_TOKEN: Final = Token("", 0)


class Signature(NamedTuple):
    """Equal for two handlers that the same code has created, in the program and in a runner."""

    kind: str  # the name of the class
    target: str  # "stdout", "stderr", a file, or empty
    level: int
    format: str | None


class HandlerSettings(NamedTuple):
    token: Token
    signature: Signature
    local: bool  # a plain handler of a standard stream: the runner writes to its own
    formats: bool  # its `emit` writes what its formatter returns


class LoggerSettings(NamedTuple):
    level: int = logging.NOTSET
    propagate: bool = True
    disabled: bool = False
    handlers: tuple[HandlerSettings, ...] = ()
    filters: Token = _NO_TOKEN


class LoggingSetup(NamedTuple):
    """The configuration of `logging`. Two are equal if nothing has changed between them."""

    loggers: dict[str, LoggerSettings]  # those that have been set up; the root's name is empty
    disable: int = logging.NOTSET
    level_names: tuple[tuple[int, str], ...] = ()
    captures_warnings: bool = False
    hooks: Token = _NO_TOKEN


class Hooks(NamedTuple):
    """The code with which the program has replaced that of `logging`."""

    record_factory: Callable[..., logging.LogRecord]
    logger_class: type[logging.Logger]
    converter: Callable[..., time.struct_time]
    classes: tuple[tuple[str, type[logging.Logger]], ...]  # of existing loggers, by name


_UNSET: Final = LoggerSettings()
_NO_HOOKS: Final = Hooks(logging.LogRecord, logging.Logger, time.localtime, ())


# -- in the program ----------------------------------------------------------------------------------------------------
class _Registered(NamedTuple):
    token: Token
    parts: tuple[object, ...]  # the owner gets a new token when one of these is replaced


_registered: Final[weakref.WeakKeyDictionary[Any, _Registered]] = weakref.WeakKeyDictionary()
_root_cache: Final[dict[object, bool]] = vars(logging.root)["_cache"]
"""`logging` clears it whenever the level of any logger is set."""
_all_handlers: Final[list[object]] = vars(logging)["_handlerList"]
_numbers: Final = itertools.count(1)
_inherited: Final[dict[Token, Any]] = {}
"""In a forked child: the handlers and loggers of its ancestors."""


_at_fork: LoggingSetup | None = None


def _after_fork() -> None:
    """In a forked child, move the parent's handlers and loggers to `_inherited`, and adopt the noted set-up."""
    global _entered
    _entered = _at_fork or _entered
    _inherited.update((known.token, owner) for owner, known in _registered.items())
    _registered.clear()


liveness.after_fork(_after_fork)


def _token(owner: Any, parts: tuple[object, ...]) -> Token:
    """Return the token of a handler or logger, and register it to receive records. New `parts` get a new token."""
    known = _registered.get(owner)
    if known is None or known.parts != parts:
        known = _registered[owner] = _Registered(Token(log_channel.address, next(_numbers)), parts)
        log_channel.receivers[known.token.number] = owner
    return known.token


def _loggers() -> Iterator[tuple[str, logging.Logger]]:
    yield "", logging.root
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if isinstance(logger, logging.Logger):
            yield name, logger


def _hooks() -> Hooks:
    classes = tuple((name, type(logger)) for name, logger in _loggers() if name and type(logger) is not logging.Logger)
    converter = logging.Formatter.converter
    if getattr(converter, "__self__", None) is time and converter.__name__ == "localtime":
        converter = _NO_HOOKS.converter  # which is freezegun's stand-in, if that was active at this module's import
    return Hooks(logging.getLogRecordFactory(), logging.getLoggerClass(), converter, classes)


def describe() -> LoggingSetup:
    """Return the set-up of this process, for `enter`."""
    loggers = {name: settings for name, logger in _loggers() if (settings := _describe_logger(logger)) != _UNSET}
    hooks = _hooks()
    return LoggingSetup(
        loggers,
        logging.root.manager.disable,
        tuple(logging._levelToName.items()),
        getattr(logging, "_warnings_showwarning", None) is not None,
        _NO_TOKEN if hooks == _NO_HOOKS else _token(logging.root.manager, hooks),
    )


def _details() -> list[object]:
    """Return everything that `describe` depends on, in a form that is quicker to make."""
    manager = logging.root.manager
    details: list[object] = [manager.disable, logging._levelToName.copy(), vars(logging).get("_warnings_showwarning")]
    details += logging.getLogRecordFactory(), logging.getLoggerClass(), logging.Formatter.converter
    for name, logger in _loggers():
        details += name, type(logger), logger.level, logger.propagate, logger.disabled
        if logger.handlers or logger.filters:
            details.append(_describe_logger(logger))
    return details


class LoggingSnapshot:
    """The configuration at one moment, with a check for changes that is fast enough for each submit."""

    __slots__ = ("_details", "_handlers", "_loggers", "_mark", "_newest", "description")

    def __init__(self) -> None:
        self._mark = object()
        self._details: list[object] = []  # the last that agreed with the description
        self._note()
        self.description = describe()

    def _note(self) -> None:
        """Remember the handlers for `unchanged`, and put a mark into the cache that any `setLevel` clears."""
        _root_cache[self._mark] = True
        self._newest = _all_handlers[-1:]
        self._loggers = [
            (logger, list(logger.handlers))
            for name, logger in _loggers()
            if not name or any(type(one) is not logging.NullHandler for one in logger.handlers)
        ]
        self._handlers = [
            (one, one.level, one.formatter)
            for _, handlers in self._loggers
            for one in handlers
            if hasattr(one, "formatter")
        ]

    def unchanged(self) -> bool:
        """Return whether no level was set, and no handler was created, removed or given a level or a formatter."""
        if self._mark not in _root_cache or _all_handlers[-1:] != self._newest:
            return False
        for logger, handlers in self._loggers:
            if logger.handlers != handlers:
                return False
        return not self._handlers or all(
            handler.level == level and handler.formatter is formatter for handler, level, formatter in self._handlers
        )

    def details_unchanged(self) -> bool:
        """Compare what `unchanged` skips."""
        details = _details()
        if details != self._details and self.description != describe():
            return False
        self._details = details
        return True

    def all_unchanged(self) -> bool:
        """Return whether the whole configuration is still as described. If so, `unchanged` holds again."""
        self._note()  # first, so that no change after the comparison goes unnoticed
        unchanged = self.description == describe()
        if not unchanged:
            _root_cache.pop(self._mark, None)
        return unchanged


def _describe_logger(logger: logging.Logger) -> LoggerSettings:
    filters = _token(logger, tuple(logger.filters)) if logger.filters else _NO_TOKEN
    if len(logger.filters) == 1 and isinstance(logger.filters[0], _LoggerFilters):
        filters = logger.filters[0].token
    handlers = tuple(map(_describe_handler, logger.handlers))
    return LoggerSettings(logger.level, logger.propagate, logger.disabled, handlers, filters)


def _describe_handler(handler: logging.Handler) -> HandlerSettings:
    if isinstance(handler, _StandIn):  # this process is a runner, and its task submits tasks
        return handler.settings
    signature = _signature(handler)
    if type(handler) is logging.NullHandler:
        return HandlerSettings(_NO_TOKEN, signature, local=True, formats=False)
    local = type(handler) is logging.StreamHandler and signature.target in _STREAMS
    formats = isinstance(handler, logging.StreamHandler) and _inherits(handler, "format")
    parts = (handler.formatter, *handler.filters) if hasattr(handler, "_name") else ()  # else not initialized
    return HandlerSettings(_token(handler, parts), signature, local, formats)


def _inherits(handler: logging.Handler, method: str) -> bool:
    """Return whether a handler uses `logging.Handler`'s own version of a method."""
    return method not in vars(handler) and getattr(type(handler), method, None) is getattr(logging.Handler, method)


def _signature(handler: logging.Handler) -> Signature:
    target = ""
    if isinstance(handler, logging.FileHandler):
        target = handler.baseFilename
    elif isinstance(handler, logging.StreamHandler):
        stream = getattr(handler, "stream", None)
        shown = getattr(stream, "name", "")
        target = next((name for name in _STREAMS if stream is getattr(sys, name) or shown == f"<{name}>"), "")
    text = getattr(getattr(handler, "formatter", None), "_fmt", None)
    return Signature(type(handler).__qualname__, target, handler.level, text if isinstance(text, str) else None)


def serve(description: LoggingSetup) -> LoggingSetup:
    """Start accepting records from the runners that get this description, and return it."""
    for settings in description.loggers.values():
        if log_channel.address in (settings.filters.address, *(one.token.address for one in settings.handlers)):
            with suppress(OSError, RuntimeError):  # the runners will report that they cannot reach this process
                log_channel.listen()
            break
    return description


def before_fork() -> int:
    """Note the set-up that forked runners will inherit.

    Returns:
        A number above those of all its tokens.
    """
    global _at_fork
    _at_fork = describe()
    return next(_numbers)


def dump_code(dump: Callable[[object], bytes], first: int = 0) -> dict[Token, bytes]:
    """Return the filters, formatters and hooks that were described, as far as they can be pickled, for `use_code`.

    Args:
        first: the runners have inherited those with a lower number; see `before_fork`.
    """
    code: dict[Token, bytes] = {}
    for owner, (token, parts) in list(_registered.items()):
        if token.number < first:
            continue
        if isinstance(owner, logging.Handler) and not (
            parts and _inherits(owner, "handle") and _inherits(owner, "filter")
        ):
            continue
        try:
            code[token] = dump(parts)
        except Exception as error:
            if isinstance(parts, Hooks):
                _warn_of_hooks(error)
    return code


def _warn_of_hooks(error: Exception) -> None:
    warnings.warn(
        f"tasks log without the program's record factory and logger class, which cannot be sent to them ({error}). "
        f"Set them in an initializer, or pass {FORK}",
        RuntimeWarning,
        stacklevel=2,
    )


# -- in a runner -------------------------------------------------------------------------------------------------------
_code: Final[dict[Token, bytes]] = {}
_hooks_in_use = _NO_TOKEN
_entered: LoggingSetup | None = None
_unreachable: Final[set[str]] = set()


def use_code(code: dict[Token, bytes]) -> None:
    """Accept the result of `dump_code`. Filters and formatters are unpickled when the first record needs them."""
    global _hooks_in_use
    _code.update(code)
    if _entered is not None and _entered.hooks != _hooks_in_use and _entered.hooks in code:
        _hooks_in_use = _entered.hooks
        try:
            hooks: Hooks = pickle.loads(code[_entered.hooks])
            for name, kind in hooks.classes:
                logger = logging.getLogger(name)
                if type(logger) is logging.Logger:
                    vars(logger).update(vars(kind(name)) | vars(logger))
                    logger.__class__ = kind
        except Exception as error:
            _warn_of_hooks(error)
            return
        logging.setLogRecordFactory(hooks.record_factory)
        logging.setLoggerClass(hooks.logger_class)
        logging.Formatter.converter = staticmethod(hooks.converter)


def _load(token: Token) -> tuple[Any, ...] | None:
    """Return the parts of a handler or a logger; None if they are not here, so that they must run in the program."""
    try:
        parts: tuple[Any, ...] = pickle.loads(_code.pop(token))  # removed first: an import may log
    except Exception:
        return None
    return parts


def _send(token: Token, record: logging.LogRecord, *, filtered: bool, text: str | None = None) -> None:
    """Send a record to the program. If it cannot be reached, write the record to standard error instead."""
    try:
        log_channel.send(token, record, filtered=filtered, text=text)
    except OSError as error:
        if token.address not in _unreachable:
            _unreachable.add(token.address)
            sys.stderr.write(
                f"zcluster: the program's log handlers cannot be reached ({error}), so the records follow here. If the "
                "cluster runs in another container, set up logging in an initializer.\n"
            )
        sys.stderr.write(f"{text or logging.Formatter().format(record)}\n")


def _has_twin(logger: logging.Logger, handler: logging.Handler, signature: Signature) -> bool:
    """Return whether a module that sets up its logger when it is imported has created the same handler here."""
    others = (one for one in logger.handlers if one is not handler and type(one).__qualname__ == signature.kind)
    return any(_signature(one) == signature for one in others)


class _StandIn(logging.StreamHandler):  # type: ignore[type-arg]
    """Stands for a handler of the program."""

    def __init__(self, logger: logging.Logger, settings: HandlerSettings) -> None:
        super().__init__(getattr(sys, settings.signature.target) if settings.local else None)
        self.setLevel(settings.signature.level)
        self.settings = settings
        self._logger = logger
        self._has_code = False

    def handle(self, record: logging.LogRecord) -> bool:
        """Handle a record, unless an import has given the logger an equal handler, which would write it twice."""
        if _has_twin(self._logger, self, self.settings.signature):
            return False
        self._load_code()
        return super().handle(record)

    def format(self, record: logging.LogRecord) -> str:
        self._load_code()
        return super().format(record)

    def _load_code(self) -> None:
        if not self._has_code and (parts := _load(self.settings.token)) is not None:
            self._has_code = True
            self.formatter = self.formatter or parts[0]  # unless an initializer has set its own
            self.filters[:0] = parts[1:]

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record to the runner's own standard stream if possible, or else send it to the program."""
        if self._has_code and self.settings.local:
            super().emit(record)
            return
        try:
            text = self.format(record) if self._has_code and self.settings.formats else None
            _send(self.settings.token, record, filtered=self._has_code, text=text)
        except Exception:
            self.handleError(record)


class _LoggerFilters:
    """Stands for the filters of one of the program's loggers."""

    def __init__(self, logger: logging.Logger, token: Token) -> None:
        self.token = token
        self._logger = logger
        self._filters: tuple[Any, ...] | None = None

    def filter(self, record: logging.LogRecord) -> Any:
        """Apply the program's filters. If they are not available, send the record to the program and drop it here."""
        if self._filters is None:
            self._filters = _load(self.token)
        if self._filters is None:
            _send(self.token, record, filtered=False)  # to the program's logger, and from there to its handlers
            return False
        present = {_filter_name(one) for one in self._logger.filters}  # inherited, or added by an import
        missing = logging.Filterer()
        missing.filters = [one for one in self._filters if _filter_name(one) not in present]
        return missing.filter(record)


def _filter_name(one: object) -> str:
    return str(getattr(one, "__qualname__", type(one).__qualname__))


def enter(new: LoggingSetup) -> None:
    """Set up `logging` as `new` describes it, where that differs from the description before."""
    global _entered
    before, _entered = _entered or LoggingSetup({}), new
    for name in {**before.loggers, **new.loggers}:
        settings = new.loggers.get(name, _UNSET)
        if settings != before.loggers.get(name):
            _enter_logger(logging.getLogger(name), settings)
    for level, name in new.level_names:
        if logging.getLevelName(level) != name:
            logging.addLevelName(level, name)
    if new.disable != before.disable:
        logging.disable(new.disable)
    if new.captures_warnings != before.captures_warnings:
        logging.captureWarnings(new.captures_warnings)


def undo_imports() -> None:
    """Undo what imports have done to loggers, where the program has changed those loggers afterwards.

    Call it when a runner has imported the program's modules, before any initializer or task.
    """
    if _entered is None:
        return
    for name, logger in _loggers():
        settings = _entered.loggers.get(name, _UNSET)
        wanted = [one.signature for one in settings.handlers]
        logger.handlers = [one for one in logger.handlers if isinstance(one, _StandIn) or _signature(one) in wanted]
        if settings.filters == _NO_TOKEN:
            logger.filters = []
        _enter_logger(logger, settings)


def _enter_logger(logger: logging.Logger, settings: LoggerSettings) -> None:
    """Give a logger the program's level, handlers and filters. Handlers that were added in this process stay."""
    logger.setLevel(settings.level)
    logger.propagate, logger.disabled = settings.propagate, settings.disabled
    stand_ins = {one.settings: one for one in logger.handlers if isinstance(one, _StandIn)}
    ours = [*stand_ins.values(), *_inherited.values(), _null_handler]
    added_here = [one for one in logger.handlers if not any(one is other for other in ours)]
    logger.handlers = [*(stand_ins.get(one) or _handler_for(logger, one) for one in settings.handlers), *added_here]
    if settings.filters not in (one.token for one in logger.filters if isinstance(one, _LoggerFilters)):
        logger.filters = [one for one in logger.filters if not isinstance(one, _LoggerFilters)]
        if settings.filters != _NO_TOKEN and settings.filters not in _inherited:
            logger.filters.insert(0, _LoggerFilters(logger, settings.filters))


_null_handler: Final = logging.NullHandler()


def _handler_for(logger: logging.Logger, settings: HandlerSettings) -> logging.Handler:
    if settings.token == _NO_TOKEN:
        return _null_handler
    handler: logging.Handler = _inherited.get(settings.token) or _StandIn(logger, settings)
    handler.setLevel(settings.signature.level)
    return handler
