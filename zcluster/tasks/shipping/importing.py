"""A program whose runners have its script, for `import_script=True`. The runner's side is `imported`.

Nothing of the program is analysed or sent. `multiprocessing` starts the runners (`tasks.worker.spawner`), and a call
names its functions and classes.

Threads: any thread may submit. The caches need no lock, because two definitions of one function do no harm.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from types import BuiltinFunctionType, FunctionType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from zcluster.client.shield import run_users_code, shielded
from zcluster.errors import NotSupported, Unpicklable
from zcluster.host.guest.children import name_the_remedy
from zcluster.tasks.protocol import DEFAULT, FORKED, OUTPUT_LINES, Buffers, Context, Definition, Options
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.basic import (
    TARGETS_BYTES_MAX,
    TARGETS_MAX,
    BasicProgram,
    Compared,
    display_name,
    is_reusable,
    place_large,
)
from zcluster.tasks.shipping.definitions import UNNAMED, Kind, PreparedCall, ResolvedContext, pack
from zcluster.tasks.shipping.pickling.futures import Futures, current
from zcluster.tasks.shipping.pickling.plain import plain_pickle
from zcluster.tasks.shipping.pickling.standard import StandardPickler

if TYPE_CHECKING:
    from zcluster.tasks.shared_files import ClientFiles

_dump_argument: Final = StandardPickler("argument")
_NO_SCATTER: Final = "scatter does not work with import_script=True. Pass the value to an initializer instead"


def _has_own_name(function: Any) -> bool:
    return getattr(sys.modules.get(function.__module__), function.__qualname__, None) is function


def _new_key() -> bytes:
    return os.urandom(12)


class ImportingProgram(BasicProgram):
    """Workers ask for its runners at `address`."""

    is_self_contained = True
    _dump_by_value = _dump_argument

    def __init__(self, address: str) -> None:
        self._definition = Definition(_new_key(), plain_pickle(None), FORKED + address[1:])
        self._contexts: dict[Options, ResolvedContext] = {}
        self._functions: dict[bytes, Definition] = {}  # by their pickles
        self._functions_bytes = 0
        self._last: tuple[object, Options, PreparedCall | None] = None, DEFAULT, None

    def definition(self) -> Definition:
        return self._definition

    def prepare(self, function: Callable[..., Any], options: Options = DEFAULT) -> PreparedCall:
        """Pickle the function, unless it is that of the previous call and its name still stands for it.

        Raises:
            Unpicklable: The function cannot be pickled.
            NotSupported: The options redirect the output.
        """
        last_function, last_options, prepared = self._last
        if function is last_function and options is last_options and prepared is not None and _has_own_name(function):
            return prepared
        prepared = self._prepare(function, options)
        if type(function) in (FunctionType, BuiltinFunctionType) and _has_own_name(function):
            self._last = function, options, prepared
        return prepared

    @shielded
    def _prepare(self, function: Callable[..., Any], options: Options) -> PreparedCall:
        try:
            if type(function) is FunctionType:  # it needs no reducer
                data = plain_pickle(function)
            else:
                data = run_users_code(_dump_argument, function)
        except Exception as error:
            name_the_remedy(error)
            name = getattr(function, "__qualname__", type(function).__qualname__)
            raise Unpicklable(f"the function {name} cannot be pickled: {error}") from error
        definition = self._functions.get(data) or self._define(function, data)
        return PreparedCall(definition, self._contexts.get(options) or self._make_context(options))

    def _define(self, function: Callable[..., Any], data: bytes) -> Definition:
        self._functions_bytes += 2 * len(data)  # the key and the blob
        if len(self._functions) >= TARGETS_MAX or self._functions_bytes > TARGETS_BYTES_MAX:
            self._functions, self._functions_bytes = {}, 2 * len(data)
        blob = pack(Kind.FUNCTION if is_reusable(function) else Kind.FRESH, UNNAMED, data)
        return self._functions.setdefault(data, Definition(_new_key(), blob, display_name(function)))

    def _make_context(self, options: Options) -> ResolvedContext:
        if options.output != OUTPUT_LINES:
            raise NotSupported(
                "with import_script=True, tasks write to the program's own streams. Leave out the option `output`"
            )
        if len(self._contexts) >= TARGETS_MAX:  # each task may have its own priority
            self._contexts.clear()
        wire = Context(_new_key(), self._definition.key, (), b"", options)
        return self._contexts.setdefault(options, ResolvedContext(wire, (self._definition,)))

    @shielded
    def add_arguments(
        self,
        prepared: PreparedCall,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        files: ClientFiles | None = None,
        futures: Futures | None = None,
        compared: Compared | None = None,
    ) -> tuple[PreparedCall, bytes, Buffers]:
        """Pickle the arguments, which need no definitions."""
        if not args and not kwargs:
            return prepared, payload.NO_ARGUMENTS, None
        outer, current.futures = current.futures, futures
        try:
            data, views = run_users_code(self._dump_arguments, prepared, payload.set_apart(args), kwargs)
        except Unpicklable as error:
            name_the_remedy(error.__cause__)
            raise
        finally:
            current.futures = outer
        return (prepared, data, None) if views is None else place_large(prepared, data, views, files, futures)

    def _dump_arguments(
        self, prepared: PreparedCall, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[bytes, list[memoryview] | None]:
        scattering = sys.modules.get("zcluster.tasks.shipping.globals.references")
        if scattering is None or not hasattr(scattering, "recording"):  # then no client has scattered a value
            return super()._dump_arguments(prepared, args, kwargs)
        with scattering.recording() as references:
            parts = super()._dump_arguments(prepared, args, kwargs)
        if references.handles:
            raise NotSupported(_NO_SCATTER)
        return parts

    def scatter(self, value: Any, name: str = "") -> NoReturn:
        raise NotSupported(_NO_SCATTER)

    def open_pool(self, pool: object) -> None:
        pass

    def close_pool(self, pool: object) -> None:
        pass

    def discard(self) -> None:
        self._functions = {}
