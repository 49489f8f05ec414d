"""The runner's side of `importing`: run calls in a process that has imported the script itself.

Each such runner imports this module, so it needs none of the modules that rebuild a program.
"""

import pickle
from collections.abc import Callable
from functools import partial
from typing import Final

from zcluster.base import tracing
from zcluster.tasks.cuts import Cursor
from zcluster.tasks.protocol import TRACED, UNCOUNTED, Buffers, Context, Definition, Options
from zcluster.tasks.shared_files import RunnerFiles
from zcluster.tasks.shipping import calls
from zcluster.tasks.shipping.definitions import Kind, UnpackedDefinition
from zcluster.tasks.shipping.pickling.standard import StandardPickler

_dump_result: Final = StandardPickler("result")


class ImportedNamespace:
    """Takes the place of `Namespace`, with the same attributes. The runner exits after `tasks_max` tasks."""

    def __init__(self, tasks_max: int | None) -> None:
        self.finished = False
        self.on_prepare: Callable[[], None] = lambda: None
        self.on_ready: Callable[[], None] = lambda: None
        self.chunk_failures: list[bytes] = []
        self._tasks_left = tasks_max
        self._functions: dict[bytes, UnpackedDefinition] = {}
        self._options: dict[bytes, Options] = {}  # by the key of the context

    def learn(self, definition: Definition) -> None:
        if definition.blob[0] in (Kind.FUNCTION, Kind.FRESH):
            self._functions[definition.key] = UnpackedDefinition(definition)

    def add_context(self, context: Context) -> None:
        self._options[context.key] = context.options

    def forget(self, key: bytes) -> None:
        self._functions.pop(key, None)
        self._options.pop(key, None)

    def run(
        self,
        function_key: bytes,
        context_key: bytes,
        data: bytes,
        buffers: Buffers,
        flags: int,
        files: RunnerFiles | None = None,
        cursor: Cursor | None = None,
    ) -> calls.Outcome:
        """Run one task. As in the standard pools, each task looks its function up again."""
        if self._tasks_left is not None and not flags & UNCOUNTED:
            self._tasks_left -= 1
            self.finished = self.finished or self._tasks_left <= 0
        definition, options = self._functions[function_key], self._options[context_key]
        load = partial(pickle.loads, definition.data)
        if flags & TRACED and tracing.active() is None:
            self.on_prepare()
            tracing.use_environment()
            self.on_ready()
        self.on_prepare()  # loading may import a module
        try:
            function = load()
        except BaseException as error:
            return calls.failed_call(error, _dump_result)
        self.on_ready()
        reload = load if definition.kind == Kind.FRESH else None
        failures = self.chunk_failures
        return calls.run_call(function, data, buffers, flags, _dump_result, files, failures, reload, cursor, options)
