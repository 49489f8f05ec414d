"""A program that sends nothing: its runners are forks of it, and keep the state that it had at the fork.

`Program` follows the globals and the set-up of a running script. A server that has finished its imports needs none of
that, and its background threads must not change what its runners see. Functions and arguments must be importable.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from zcluster.tasks.protocol import DEFAULT, FORKED, Buffers, Context, Definition, Options
from zcluster.tasks.shared_files import ClientFiles
from zcluster.tasks.shipping import description, payload
from zcluster.tasks.shipping.definitions import UNNAMED, Kind, PreparedCall, ResolvedContext, pack
from zcluster.tasks.shipping.pickling.futures import Futures
from zcluster.tasks.shipping.pickling.plain import plain_pickle
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.shipping.setup.environment import Environment


class UnchangingProgram(Program):
    """Pass it to a `ForkServer` before any other use. `tasks_max`: a runner exits after this many tasks."""

    is_self_contained = True

    def __init__(self, tasks_max: int | None = None) -> None:
        super().__init__(tasks_max=tasks_max)
        self._prepared: dict[tuple[Callable[..., Any], Options], PreparedCall] = {}

    def before_fork(self, address: str) -> None:
        self._address = description.unchanging_address = address

    def definition(self) -> Definition:
        if self._definition is None:
            environment = Environment().describe({})
            program = description.describe(environment, self._tasks_max, fork_address=self._address, keep=True)
            self._definition = Definition(os.urandom(16), plain_pickle(program), FORKED + self._address[1:])
        return self._definition

    def prepare(self, function: Callable[..., Any], options: Options = DEFAULT) -> PreparedCall:
        prepared = self._prepared.get((function, options))
        if prepared is None:
            program, blob = self.definition(), pack(Kind.FUNCTION, UNNAMED, plain_pickle(function))
            context = ResolvedContext(Context(os.urandom(16), program.key, options=options), (program,))
            prepared = PreparedCall(Definition(os.urandom(16), blob, options.name), context)
            self._prepared[function, options] = prepared
        return prepared

    def add_arguments(
        self,
        prepared: PreparedCall,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        files: ClientFiles | None = None,
        futures: Futures | None = None,
    ) -> tuple[PreparedCall, bytes, Buffers]:
        data, views = payload.dump_parts((args, kwargs) if kwargs else args)
        return (prepared, data, None) if views is None else (prepared, b"", [data, *map(bytes, views)])
