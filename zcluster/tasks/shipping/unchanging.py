"""A program that sends nothing: its runners are forks of it, and keep the state that it had at the fork.

`Program` follows the globals and the set-up of a running script. A server that has finished its imports needs none of
that, and its background threads must not change what its runners see. Functions and arguments must be importable.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from zcluster.tasks.protocol import DEFAULT, Buffers, Definition, Options
from zcluster.tasks.shared_files import ClientFiles
from zcluster.tasks.shipping import description, payload
from zcluster.tasks.shipping.basic import TARGETS_MAX, Compared
from zcluster.tasks.shipping.definitions import UNNAMED, Kind, PreparedCall, pack
from zcluster.tasks.shipping.pickling.futures import Futures
from zcluster.tasks.shipping.pickling.plain import plain_pickle
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.shipping.setup.environment import Environment


class UnchangingProgram(Program):
    """Pass it to a `ForkServer` before any other use. `tasks_max`: a runner exits after this many tasks.

    Attributes:
        preparation: is pickled at the first use, and called first in each runner. It brings the runners what they have
            not inherited, either because it came after the fork or because they are new interpreters.
    """

    is_self_contained = True
    needs_no_template = True

    def __init__(self, tasks_max: int | None = None) -> None:
        super().__init__(tasks_max=tasks_max)
        self._prepared: dict[tuple[Callable[..., Any], Options], PreparedCall] = {}
        self._functions: dict[tuple[Callable[..., Any], str], Definition] = {}

    def before_fork(self, address: str) -> None:
        """Note the fork server's address, and mark it so that runners take the forked process as it is."""
        self._fork_address = description.unchanging_address = address

    def _describe_program(self) -> Definition:
        self._environment = Environment()  # as it is at the first use
        return super()._describe_program()

    def _with_preparation(self, blob: bytes, preparation: Callable[[], None]) -> bytes:
        return super()._with_preparation(blob, partial(_prepare_runner, self._fork_address, preparation))

    def prepare(self, function: Callable[..., Any], options: Options = DEFAULT) -> PreparedCall:
        """Return a call that names the function by import and needs no other definitions."""
        prepared = self._prepared.get((function, options))
        if prepared is None:
            if len(self._prepared) > len(self._functions) + TARGETS_MAX:  # each job may have its own priority
                self._prepared.clear()
            blob = pack(Kind.FUNCTION, UNNAMED, plain_pickle(function))
            target = Definition(self._variables.key(), blob, options.name)
            target = self._functions.setdefault((function, options.name), target)
            prepared = self._prepared[function, options] = PreparedCall(target, self._make_context([], options))
        return prepared

    def add_arguments(
        self,
        prepared: PreparedCall,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        files: ClientFiles | None = None,
        futures: Futures | None = None,
        compared: Compared | None = None,
    ) -> tuple[PreparedCall, bytes, Buffers]:
        """Pickle the arguments without widening the context. The last three arguments are ignored."""
        data, views = payload.dump_parts((args, kwargs) if kwargs else args)
        return (prepared, data, None) if views is None else (prepared, b"", [data, *map(bytes, views)])


def _prepare_runner(fork_address: str, preparation: Callable[[], None]) -> None:
    description.unchanging_address = fork_address
    preparation()
