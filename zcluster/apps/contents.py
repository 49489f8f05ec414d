"""`Contents`: the jobs, services and consumers that a module declares."""

from collections.abc import Callable, Collection, Iterator, Mapping
from types import ModuleType
from typing import Any

from zcluster.apps import parts
from zcluster.apps.parts import Declaration, Kind
from zcluster.errors import Conflict, InvalidInput
from zcluster.jobs import hooks
from zcluster.jobs.model import definition
from zcluster.jobs.model.definition import Function
from zcluster.jobs.model.records import HOOK_PREFIX
from zcluster.jobs.runner.job_runner import Code
from zcluster.system.deployments import Declared


class Contents:
    """The declarations that a module defines or imports, itself or through the modules that it imports.

    Attributes:
        code: its job functions; None if it has none.
        declarations: its services and consumers, by the class or function that was decorated.

    Raises:
        InvalidInput: It declares nothing.
        Conflict: Two declarations have one name.
        WrongType: The module's `__zcluster_jobs__` hook returns something that is not a job function.
    """

    def __init__(self, module: ModuleType, only: Mapping[Callable[..., object], Declaration] | None = None) -> None:
        """With `only`, take these declarations, and no jobs."""
        self.module = module
        self.code: Code | None = None
        if only is None:
            if definition.find_jobs(module):
                self.code = Code([module])
            only = find_declarations(module)
        self.declarations = only
        if self.code is None and not self.declarations:
            raise InvalidInput(
                f"there is no job function, service or consumer in {vars(module).get('__file__') or module.__name__}; "
                "decorate one with @zcluster.job, @zcluster.service or @zcluster.consumer"
            )

    @property
    def functions(self) -> Mapping[str, Function]:
        """The job functions by name, with those that call the hooks of `on_failure`."""
        if self.code is None:
            return {}
        return self.code.functions

    def job_names(self) -> tuple[str, ...]:
        return tuple(sorted(name for name in self.functions if not name.startswith(HOOK_PREFIX)))

    def names(self, kind: Kind) -> tuple[str, ...]:
        return tuple(sorted(one.name for one in self.declarations.values() if one.kind == kind))

    def warnings(self, others: Collection[Declared] = ()) -> Iterator[str]:
        """Yield a warning for each schedule, service or consumer that is declared, but not reachable from the module.

        Also warn of hooks that leave its services or consumers out without saying so. Each declaration may add more.

        Args:
            others: the contents of the other deployed modules, which do run.
        """
        advice = f"to run it, import it in {self.module.__name__}"
        running = set(self.functions)
        for other in others:
            running.update(other.functions, other.exclusive())
        for name, function in sorted(definition.defined.items()):
            if name not in running and definition.required_spec(function).schedule is not None:
                yield f"{name} has a schedule, but is not among the jobs; {advice}"
        for kind, name in self._missed():
            if f"{kind} {name}" not in running:
                yield f"The {kind} {name} is not deployed; {advice}"
        yield from self._hook_warnings("consumer", "consumers")
        yield from self._hook_warnings("service", "services")
        for target, declaration in self.declarations.items():
            yield from declaration.warnings(target)

    def _hook_warnings(self, kind: Kind, work: hooks.Work) -> Iterator[str]:
        names = hooks.omitting(work)
        if names and self.names(kind):
            yield (
                f"@around on {', '.join(names)} surrounds only jobs, not {work}. Write "
                f'@around("jobs", "{work}") for both, or @around("jobs") to leave it so'
            )

    def require_complete(self) -> None:
        """Check that each service and consumer that the module itself declares is among the contents.

        Raises:
            InvalidInput: No global variable holds one of them.
        """
        for (kind, name), target in self._missed().items():
            if target.__module__ == self.module.__name__:
                raise InvalidInput(
                    f"{self.module.__name__} declares the {kind} {name}, but no global variable holds "
                    f"{target.__qualname__}; define it at the top level, under a name that nothing else has"
                )

    def _missed(self) -> dict[tuple[Kind, str], Callable[..., object]]:
        """Return the services and consumers that this process has declared, but that are not among the contents."""
        found = {(one.kind, one.name) for one in self.declarations.values()}
        every: dict[tuple[Kind, str], Callable[..., object]] = {}
        for target in parts.declared:
            declaration = parts.declaration_of(target)
            if declaration:
                every[declaration.kind, declaration.name] = target
        return {key: every[key] for key in sorted(every.keys() - found)}


def find_declarations(module: ModuleType) -> dict[Callable[..., object], Declaration]:
    """Return the services and consumers of a module; see `Contents`.

    Raises:
        Conflict: Two services, or two consumers, have the same name.
    """
    targets: dict[tuple[Kind, str], Any] = {}
    declarations = {}
    target: Any
    for target in definition.attributes(module, parts.declared):
        declaration = parts.declaration_of(target)
        if declaration is None:
            continue
        other = targets.setdefault((declaration.kind, declaration.name), target)
        if other is not target:
            both = " and ".join(f"{one.__module__}.{one.__qualname__}" for one in (other, target))
            raise Conflict(f"{both} are both the {declaration.kind} {declaration.name!r}; give one another name")
        declarations[target] = declaration
    return declarations
