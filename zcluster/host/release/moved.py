"""Keep the module names in stored pickles loading, after the modules have moved.

A pickle names each class and function by the module that it had. Such pickles are in `Dict`s, replicated objects, the
steps and compensations of workflows, and the recipes of named actors. A script's function is stored with the globals
that it uses, so any public name can occur. After `install`, importing a former name gives the very module that the
current name gives.

Limits. A former name is an attribute of its package only after its own import. A process's first import of one fails
if another thread is importing that package just then, and the process has used no name of `zcluster` yet. So the former
modules in `admin`, `client`, `jobs` and `streams` are small files, which also spares these packages the hook. So are
those at the top, since `import zcluster` installs no hook.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

from zcluster.host.guest import fakes, modules

TYPE_CHECKING = False  # type checkers treat it as true; importing `typing` takes longer than this module
if TYPE_CHECKING:
    from collections.abc import Sequence

MOVES = {
    # The code and the clients in the recipes of named actors, and clients among other stored values.
    "zcluster.shipping": "zcluster.tasks.shipping",
    "zcluster.connecting": "zcluster.adapters",  # such a pickle names `zcluster.api` first, which installs the hook
    "zcluster.cached_reads": "zcluster.transport.cached_reads",  # in a stored `client.kv`, after `zcluster.client`
    # Stored handles of actors on Ray, and what processes of 0.12.0 send there.
    "zcluster.adapters.ray_actors": "zcluster.adapters.ray.actors",
    "zcluster.adapters.ray_replica": "zcluster.adapters.ray.replica",
    "zcluster.adapters.ray_results": "zcluster.adapters.ray.results",
    "zcluster.adapters.ray_services": "zcluster.adapters.ray.services",
    # Public names in pickles of 0.4.0 and earlier.
    "zcluster.status": "zcluster.admin.status",
    "zcluster.tasks.progress": "zcluster.tasks.client.progress",
    "zcluster.sim.faults": "zcluster.sim.world.faults",
    "zcluster.sim.history": "zcluster.checker.history",
    "zcluster.sim.own": "zcluster.sim.custom_machine",
    "zcluster.sim.verdict": "zcluster.checker.verdict",
}
"""The current name for each former name. The entry of a package also covers its modules; the longest match counts."""


def install() -> None:
    """Make the former names importable. Each package that a module has left calls this in its `__init__`."""
    if _FINDER in sys.meta_path:
        return
    position = 0  # any other finder would load a second copy from the moved package's path
    if fakes.is_of_pyfakefs(sys.meta_path[0]):
        position = 1  # at its end, pyfakefs removes the first entry, whichever that is
    sys.meta_path.insert(position, _FINDER)


def forward(name: str) -> None:
    """Put the current package in the place of the small file `name`, which is being imported."""
    install()
    sys.modules[name] = importlib.import_module(MOVES[name])


def _translate(name: str, table: dict[str, str]) -> str | None:
    """Return a module's other name, or None if the table has neither the module nor a package above it."""
    known = name
    while known and known not in table:
        known = known.rpartition(".")[0]
    return table[known] + name.removeprefix(known) if known else None


class _Finder:
    """The entry of `sys.meta_path` that answers for former names, and for the modules that `guest.modules` keeps."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        current_name = _translate(name, MOVES)
        if current_name is None:
            return modules.find_spec(name, path, target)
        return ModuleSpec(name, _AliasLoader(current_name))  # type: ignore[arg-type]  # no ABC: slow import


class _AliasLoader:
    """Loads a former name: it imports the current module, and puts that in place of the empty one that Python makes."""

    def __init__(self, current_name: str) -> None:
        self._current_name = current_name

    def create_module(self, spec: ModuleSpec) -> None:
        importlib.import_module(self._current_name)  # now, while other threads cannot see the empty module yet

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = sys.modules[self._current_name]


_FINDER = _Finder()
