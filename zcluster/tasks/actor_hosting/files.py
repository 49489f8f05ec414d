"""The files that describe a cluster's actors. They survive the death of the router, of workers and of the creators.

    run/actors/ID.recipe   how to construct the actor. Its creator writes it, and the worker that hosts it reads it
               ID.json     its `ActorRecord`. Only the router writes it, and any process may read it
               ID.sources  the code that a named actor runs; see `actors.sources`

A record is replaced atomically, so readers need no lock and no router. A recipe holds the creator's environment
variables, so the router removes it as soon as the actor cannot be constructed again. The router keeps the records of
the actors that died most recently. All these files are removed when the cluster stops; `kept` stores the actors that
must come back. Like all files in run/, these are not synced. The exception is the record that ends a kept actor,
because the earlier record would bring the actor back after a power cut.
"""

import time
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zcluster.base.permissions import share
from zcluster.config import write_durably
from zcluster.host.guest.unfaked import os, read_bytes, write_bytes
from zcluster.tasks.actor_hosting.records import ActorRecord
from zcluster.tasks.protocol import Assignment, Buffers, Context, Definition

UNCLAIMED_S: Final = 600.0
"""A recipe without a record is removed at this age, since its creator must have died before reaching the router."""


class Recipe(msgspec.Struct, array_like=True, frozen=True):
    """The task that turns a runner into an actor, together with the definitions, context and buffers that it needs."""

    definitions: list[Definition]
    context: Context
    task: Assignment  # the client in the task's id receives the actor's output
    buffers: Buffers


_decode_record: Final = msgspec.json.Decoder(ActorRecord).decode
_decode_recipe: Final = msgspec.msgpack.Decoder(Recipe).decode


def remove_sockets(socket_directory: str, actor_id: str) -> None:
    """Remove the socket files of an actor that has no process; see `records.socket_file_of`."""
    with suppress(OSError):
        for path in Path(socket_directory).glob(f"actor-{actor_id}-*"):
            path.unlink()


def make_directory(path: Path) -> None:
    """Create a directory that only the cluster's users can access, unless it exists.

    Raises:
        OSError: The directory cannot be created.
    """
    with suppress(FileExistsError):
        os.mkdir(path, 0o700)
        share(path)


def link_or_copy(source: Path, target: Path) -> None:
    """Hard-link or copy an immutable file to `target`, unless `target` exists.

    Raises:
        OSError: The file can be neither linked nor copied.
    """
    from zcluster.system.run_files import write_file

    if not target.exists():
        try:
            os.link(source, target)
        except OSError:  # the file belongs to another user, or the file system has no hard links
            write_file(target, source.read_bytes())


class ActorFiles:
    """The actors' directory of the cluster in `cluster_directory`."""

    def __init__(self, cluster_directory: Path) -> None:
        self.directory = cluster_directory / "run" / "actors"

    # -- records ------------------------------------------------------------------------------------------------------
    def read(self, actor_id: str) -> ActorRecord | None:
        """Return an actor's record, or None if there is none or it is damaged.

        Raises:
            OSError: The record exists, but cannot be read.
        """
        try:
            return _decode_record(read_bytes(self.directory / f"{actor_id}.json"))
        except FileNotFoundError, msgspec.DecodeError:  # a loss of power may leave an empty file
            return None

    def read_all(self) -> list[ActorRecord]:
        """Return all records, ordered from the oldest actor to the newest.

        Raises:
            OSError: The directory or a record exists, but cannot be read.
        """
        records = (self.read(actor_id) for actor_id in self._ids(".json"))
        return sorted((record for record in records if record is not None), key=lambda record: record.created_at)

    def write(self, record: ActorRecord) -> None:
        """Replace an actor's record atomically.

        Raises:
            OSError: The file cannot be written.
        """
        from zcluster.system.run_files import write_file  # imported late, so that routers and workers start faster

        write = write_durably if record.is_kept and not record.alive else write_file
        write(self.directory / f"{record.id}.json", msgspec.json.encode(record))

    def remove(self, actor_id: str) -> None:
        """Remove an actor's record, but not its recipe. Errors are ignored."""
        with suppress(OSError):
            (self.directory / f"{actor_id}.json").unlink()

    def signal_hosted(self, worker_pid: int, number: int) -> None:
        """Send a signal to the process groups of the actors that a worker process hosts."""
        with suppress(OSError):
            for record in self.read_all():
                host = record.worker_process
                if host is not None and host.pid == worker_pid and record.pid > 1:
                    with suppress(ProcessLookupError, PermissionError):
                        os.killpg(record.pid, number)

    # -- recipes ------------------------------------------------------------------------------------------------------
    def read_recipe(self, actor_id: str) -> Recipe:
        """Return the class and arguments from which an actor is constructed.

        Raises:
            OSError: The file cannot be read.
            ValueError: The file is damaged.
        """
        try:
            return _decode_recipe(self.recipe_path(actor_id).read_bytes())
        except msgspec.DecodeError as error:
            raise ValueError(f"{self.recipe_path(actor_id)} is damaged: {error}") from None

    def write_recipe(self, actor_id: str, recipe: Recipe) -> None:
        """Write the recipe of an actor that the router does not know yet.

        Raises:
            OSError: The file cannot be written. No part of it is left.
        """
        make_directory(self.directory)
        try:
            write_bytes(self.recipe_path(actor_id), msgspec.msgpack.encode(recipe))
            share(self.recipe_path(actor_id))
        except BaseException:
            self.remove_recipe(actor_id)
            raise

    def remove_recipe(self, actor_id: str) -> None:
        with suppress(OSError):
            os.unlink(self.recipe_path(actor_id))

    def remove_unclaimed_recipes(self, known: Container[str]) -> None:
        """Remove the recipes older than UNCLAIMED_S whose actors are not among the `known` ids."""
        with suppress(OSError):
            for actor_id in self._ids(".recipe"):
                if actor_id not in known and time.time() - self.recipe_path(actor_id).stat().st_mtime > UNCLAIMED_S:
                    self.remove_recipe(actor_id)

    def recipe_path(self, actor_id: str) -> Path:
        return self.directory / f"{actor_id}.recipe"

    def sources_path(self, actor_id: str) -> Path:
        return self.directory / f"{actor_id}.sources"

    def _ids(self, suffix: str) -> list[str]:
        try:
            return [name.removesuffix(suffix) for name in os.listdir(self.directory) if name.endswith(suffix)]
        except FileNotFoundError:
            return []
