"""When workers are told of a program, and when they forget definitions. Pure.

A definition is sent to a worker once per connection, with the first task that needs it
(`DefinitionCache.send_missing`). A program's definition may be sent earlier. The worker keeps a definition as long as a
client relies on it.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.tasks.protocol import Context, Definition
from zcluster.tasks.router.accounts import FunctionStats
from zcluster.tasks.router.definitions import DefinitionCache
from zcluster.tasks.router.outgoing import ActionBuffer
from zcluster.tasks.router.placement import Durations, WorkerIndex
from zcluster.tasks.router.task import Client, WorkerRecord


class Distributor:
    """Keeps the workers' definitions consistent with the router's cache. Call `clean` at the time `clean_at`."""

    CLEAN_NS: Final = 10_000 * MS
    """Definitions from before a router restart are kept this long, so that their clients can reconnect."""

    def __init__(
        self,
        clients: Mapping[int, Client],
        workers: Mapping[int, WorkerRecord],
        cache: DefinitionCache,
        placement: WorkerIndex,
        durations: Durations,
        accounts: FunctionStats,
        out: ActionBuffer,
    ) -> None:
        self.clean_at: Nanoseconds = NEVER
        self._clients, self._workers, self._cache = clients, workers, cache
        self._placement, self._durations, self._accounts, self._out = placement, durations, accounts, out

    def add_definitions(self, client_id: int, definitions: Iterable[Definition], contexts: Iterable[Context]) -> None:
        """Cache the definitions and contexts that a client's tasks will refer to.

        A nameless definition that arrives without any context is a program, for which workers start runners early.
        """
        self._cache.add(self._clients[client_id], definitions, contexts)
        self._accounts.learn(definitions)
        if not contexts:
            for definition in definitions:
                if not definition.name:
                    self._announce(definition)

    def _announce(self, program: Definition) -> None:
        """Have one worker of each node start a runner, so that later runners are forked with the program's imports."""
        nodes = {worker.name.partition(".")[0] for worker in self._workers.values() if program.key in worker.known}
        for worker in self._workers.values():
            node = worker.name.partition(".")[0]
            if node not in nodes and not worker.silent:
                nodes.add(node)
                worker.known.add(program.key)
                worker.out.definitions.append(program)
                self._placement.add_runner(program.key, worker.id)
                self._out.mark_worker(worker)

    def forget_definitions(self, client_id: int, keys: Iterable[bytes]) -> None:
        """Note that no further task of this client refers to these keys."""
        self._evict(self._cache.release(self._clients[client_id], keys))

    def client_gone(self, client: Client) -> None:
        self._evict(self._cache.release(client, list(client.known)))

    def worker_joined(self, worker: WorkerRecord, known: Iterable[bytes], now: Nanoseconds) -> None:
        """Note the keys that a worker has reported. Those that no client needs are evicted after CLEAN_NS."""
        self._placement.remove_runners(worker, worker.known)
        worker.known.clear()
        worker.inherited = set(known)
        if worker.inherited:
            self.clean_at = min(self.clean_at, now + self.CLEAN_NS)

    def workers_to_retire(self, client_id: int, program: bytes) -> list[WorkerRecord]:
        """Return the responsive workers that may have a program's runner; none if another client uses the program."""
        if any(program in client.known for client in self._clients.values() if client.id != client_id):
            return []
        responsive = [worker for worker in self._workers.values() if not worker.silent]
        return [worker for worker in responsive if program in worker.known or program in worker.inherited]

    def clean(self) -> None:
        """Discard the definitions from before the router's restart that no reconnected client has claimed."""
        self.clean_at = NEVER
        inherited: set[bytes] = set()
        for worker in self._workers.values():
            inherited.update(worker.inherited)
        self._evict([key for key in inherited if not self._cache.has(key)])
        for worker in self._workers.values():
            worker.known |= worker.inherited
            worker.inherited.clear()

    def _evict(self, keys: list[bytes]) -> None:
        """Tell the workers to forget keys that have left the cache."""
        if not keys:
            return
        for key in keys:
            self._durations.forget(key)
        positions = {key: position for position, key in enumerate(keys)}
        evicted = set(keys)
        for worker in self._workers.values():
            for program in evicted.intersection(worker.refused_at):
                del worker.refused_at[program]
            # An intersection iterates only the smaller set.
            own = (evicted & worker.known) | (evicted & worker.inherited)
            if self.clean_at < NEVER:  # a client that has not reconnected yet may rely on the inherited keys
                worker.known -= own & worker.inherited
                self._placement.remove_runners(worker, own)
                own -= worker.inherited
            forgotten = sorted(own, key=positions.__getitem__)
            if forgotten:
                worker.known.difference_update(forgotten)
                worker.inherited.difference_update(forgotten)
                self._placement.remove_runners(worker, forgotten)
                worker.out.forgotten += forgotten
                self._out.mark_worker(worker)
