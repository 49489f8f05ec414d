"""A program whose tasks see it as it was at one moment, for `Pool` and `Executor(track_changes=False)`.

`keep_state` describes the environment, the set-up and the globals once. It cannot know which functions will be
submitted, so for clean runners it describes every attribute of the program's own modules in detail. A module that the
program imports later is imported from its file. `globals.untracked` has the rules for the script's globals.

An older object refers to a function or class by its global name, and a runner binds globals only when it needs them. So
once such a name is defined again, each runner first enters an EARLIER context, in which it builds those objects.
"""

import sys
from collections.abc import Callable
from operator import attrgetter
from typing import Any

from zcluster.base.text.notices import notify
from zcluster.tasks.protocol import DEFAULT, Definition, Options
from zcluster.tasks.shipping.definitions import UNNAMED, GlobalName, Kind, PreparedCall
from zcluster.tasks.shipping.globals.changes import ChangeDetector
from zcluster.tasks.shipping.globals.inherited import Inheritance
from zcluster.tasks.shipping.globals.untracked import UntrackedVariables
from zcluster.tasks.shipping.globals.variables import is_known_data
from zcluster.tasks.shipping.pickling.plain import plain_pickle
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.shipping.selection import Reach, Selection
from zcluster.tasks.shipping.setup import own_modules
from zcluster.tasks.shipping.setup.applying import Baseline, baselines
from zcluster.tasks.shipping.setup.environment import Environment
from zcluster.tasks.shipping.setup.module_reach import EVERY


class _KeptEnvironment(Environment):
    def unchanged(self) -> bool:
        return True

    all_unchanged = details_unchanged = unchanged


class UntrackedProgram(Program):
    """Call `keep_state` when the pool is created, after any `ForkServer`. Otherwise the first submit does it."""

    tracks_changes = False
    _variables: UntrackedVariables
    _variables_class = UntrackedVariables

    def _reset(self) -> None:
        super()._reset()
        self._follows_setup = True
        self._is_recorded = False
        self._first_context: tuple[Definition, ...] = ()
        self._earlier: list[Definition] = []

    def _inherit_setup(self, inheritance: Inheritance) -> None:
        """Read no module, since forks have them all. Only let later globals refer to the modules' objects."""
        self._follows_setup = False
        baselines[inheritance] = Baseline(set(), {}, {})
        modules = own_modules.loaded()
        exports = self._variables.exports
        own_modules.reloads.watch(modules)
        exports.scan(set(modules))
        for module_name, module in modules.items():
            for name, value in vars(module).copy().items():
                if name[:2] != "__" and not is_known_data(value):
                    exports.offer(GlobalName(module_name, name), value)

    def keep_state(self, in_worker: bool) -> None:
        """Record what all tasks will see, unless a worker is importing a module and may never use its pool.

        Raises:
            Unpicklable: The initializer cannot be pickled, or a global keeps changing.
        """
        if not in_worker or not any(map(own_modules.is_being_imported, sys.modules.copy().values())):
            self.prepare(int)

    def _prepare(self, function: Callable[..., Any], options: Options) -> PreparedCall:
        if not self._is_recorded:
            self._record()
        if not self._setup.detector.unchanged():
            self._setup.detector = ChangeDetector()
            self._forget_calls()
            notify(
                "the program has reloaded a module, but tasks keep its old code, because their pool has "
                "track_changes=False. Create a new pool"
            )
        return super()._prepare(function, options)

    def _record(self) -> None:
        table = self._variables
        self._environment = _KeptEnvironment()
        super()._prepare(int, DEFAULT)
        if not self._fork_address:
            code = [one for variable in table.record().values() for one in variable.code]
            self._setup.describe_all()
            self._setup.follow([*code, *(GlobalName(module, EVERY) for module in own_modules.loaded())], False)
        holders = [name for name, one in table.record().items() if not table.functions.keys().isdisjoint(one.holds)]
        variables = table.collect([*holders, *table.wanted, *self._setup.reads], False)
        self._first_context = self._context(Selection(variables, Reach.ALL, self._scripts(())), DEFAULT, ()).definitions
        table.keep()
        self._setup.let_go()
        self._follows_setup = False
        self._is_recorded = True
        self._setup.detector = ChangeDetector()
        self._setup.detector.add_part(attrgetter("count"), own_modules.reloads, own_modules.reloads.count)
        self._selector.forget_all()
        self._forget_calls()

    def _common(self) -> list[Definition]:
        if self._variables.is_redefined and not self._earlier:
            data = plain_pickle([(one.key, one.blob) for one in self._first_context[1:]])
            self._earlier = [self._variables.define(Kind.EARLIER, UNNAMED, data)]
        return [*super()._common(), *self._earlier]
