"""The router's definition cache: the functions, globals and contexts that tasks refer to by key. Pure."""

from collections.abc import Iterable

from zcluster.tasks.protocol import Context, Definition
from zcluster.tasks.router.task import Client, TaskRecord, WorkerRecord


class DefinitionCache:
    """Definitions and contexts by key, shared among clients.

    An entry is kept while a client relies on it or a cached context names it.
    """

    def __init__(self) -> None:
        self.definitions: dict[bytes, Definition] = {}
        self.contexts: dict[bytes, Context] = {}
        self._users: dict[bytes, int] = {}  # reference counts

    def has(self, key: bytes) -> bool:
        return key in self._users

    def name(self, task: TaskRecord) -> str | None:
        """Return a task's display name, or None if it has no option `name` and its function is not cached.

        The function may be missing if the task's client has gone, or if an earlier router assigned the task.
        """
        if task.context is not None and task.context.options.name:
            return task.context.options.name
        function = self.definitions.get(task.function)
        return function.name if function is not None else None

    def add(self, client: Client, definitions: Iterable[Definition], contexts: Iterable[Context]) -> None:
        """Cache what a client has sent. A context that names a missing definition is skipped, so its tasks fail."""
        for definition in definitions:
            self.definitions.setdefault(definition.key, definition)
            self._use(client, definition.key)
        for context in contexts:
            names = (context.program, *context.needs)
            if context.key not in self.contexts:
                if not all(name in self.definitions for name in names):
                    continue
                self.contexts[context.key] = context
                for name in names:
                    self._users[name] += 1
            self._use(client, context.key)

    def _use(self, client: Client, key: bytes) -> None:
        if key not in client.known:
            client.known.add(key)
            self._users[key] = self._users.get(key, 0) + 1

    def release(self, client: Client, keys: Iterable[bytes]) -> list[bytes]:
        """Drop a client's references to `keys`. Return the keys that have left the cache as a result."""
        evicted: list[bytes] = []
        for key in keys:
            if key in client.known:
                client.known.remove(key)
                self._drop(key, evicted)
        return evicted

    def _drop(self, key: bytes, evicted: list[bytes]) -> None:
        self._users[key] -= 1
        if self._users[key]:
            return
        del self._users[key]
        evicted.append(key)
        self.definitions.pop(key, None)
        context = self.contexts.pop(key, None)
        if context is not None:
            for name in (context.program, *context.needs):
                self._drop(name, evicted)

    def send_missing(self, worker: WorkerRecord, context: Context, function: bytes) -> None:
        """Add to a worker's outgoing messages the definitions and the context that it lacks to run `function`."""
        known, out = worker.known, worker.out
        if context.key not in known:
            for name in (context.program, *context.needs):
                if name not in known:
                    known.add(name)
                    out.definitions.append(self.definitions[name])
            known.add(context.key)
            out.contexts.append(context)
        if function not in known:
            known.add(function)
            out.definitions.append(self.definitions[function])
