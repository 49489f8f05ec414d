"""The actors that come back after the cluster was stopped: those with a name and `restarts`.

    actors/ID.recipe   a link to the recipe in run/, or a copy of it
           ID.json     `Kept`, the latest record

Stopping the cluster empties run/, but not this directory. The router changes and syncs the record here before it writes
the record in run/, which is the one that callers wait for. So an actor that has ended never comes back, unless it is
dormant (see `records`), and no incarnation number is used twice.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zcluster import config
from zcluster.tasks.actor_hosting.files import ActorFiles, link_or_copy, make_directory
from zcluster.tasks.actor_hosting.records import DEAD, RESTARTING, STARTING, ActorRecord
from zcluster.tasks.protocol import PROTOCOL, PYTHON

RECIPE_PROTOCOL_MIN: Final = 5
"""The oldest task protocol whose recipes the runners can read. Avoid raising it, because recipes are users' data."""


class Kept(msgspec.Struct, frozen=True):
    """The stored record of a kept actor. `python` and `protocol` determine which runners can read its recipe."""

    python: str
    protocol: int
    record: ActorRecord


_decode: Final = msgspec.json.Decoder(Kept).decode


class KeptActors:
    """The kept actors of the cluster in `cluster_directory`. Only the router changes them."""

    def __init__(self, cluster_directory: Path) -> None:
        self._directory = cluster_directory / "actors"
        self._files = ActorFiles(cluster_directory)

    def read(self, actor_id: str) -> Kept | None:
        try:
            return _decode((self._directory / f"{actor_id}.json").read_bytes())
        except FileNotFoundError, msgspec.DecodeError:
            return None

    def update(self, record: ActorRecord) -> None:
        """Store the record of a kept actor, or remove the actor's files if it has ended and is not dormant.

        Raises:
            OSError: The record or the recipe cannot be written.
        """
        if not record.is_kept:
            return
        if not record.can_be_ended:
            self._remove(record.id)
            return
        make_directory(self._directory)
        earlier = self.read(record.id)
        recipe = self._directory / f"{record.id}.recipe"
        with suppress(FileNotFoundError):  # without its recipe, the actor's construction fails and reports why
            link_or_copy(self._files.recipe_path(record.id), recipe)
            if earlier is None:
                config.sync_directory(self._directory.parent)
                config.sync_file(recipe)
        # The recipe never changes.
        python, protocol = (PYTHON, PROTOCOL) if earlier is None else (earlier.python, earlier.protocol)
        config.write_durably(self._directory / f"{record.id}.json", msgspec.json.encode(Kept(python, protocol, record)))

    def restore(self, present: list[ActorRecord]) -> list[ActorRecord]:
        """Copy back to run/ the recipes of the kept actors that are dormant, or missing from the records `present`.

        Return the records for the next incarnations of these actors. One of another Python becomes dormant, even if it
        is present: its bytecode would crash a runner.
        """
        present = [record for record in present if not (record.alive and self._is_of_another_python(record.id))]
        ids = {record.id for record in present if not record.dormant}
        names = {record.name for record in present if record.alive}
        restored = []
        for actor_id in sorted({path.stem for path in self._directory.glob("[!.]*")} - ids):
            kept = self.read(actor_id)
            if kept is None or kept.record.name in names:
                sys.stderr.write(f"router: the actor {actor_id} does not come back: its file is damaged or outdated\n")
                self._remove(actor_id)
            else:
                restored.append(self._restore(kept))
        return restored

    def _is_of_another_python(self, actor_id: str) -> bool:
        kept = self.read(actor_id)
        return kept is not None and kept.python != PYTHON

    def _restore(self, kept: Kept) -> ActorRecord:
        """Put one recipe back into run/, and return the next incarnation's record: DEAD if the recipe is unusable."""
        record = msgspec.structs.replace(
            kept.record, incarnation=kept.record.incarnation + 1, worker="", worker_process=None, pid=0
        )
        if record.dormant:
            record = msgspec.structs.replace(record, dormant=False, deaths=0, exception=b"")
        problem = "it was created with another version of Python or zcluster"
        try:
            make_directory(self._files.directory)
            if kept.python == PYTHON and RECIPE_PROTOCOL_MIN <= kept.protocol <= PROTOCOL:
                link_or_copy(self._directory / f"{record.id}.recipe", self._files.recipe_path(record.id))
                state = STARTING if record.state == STARTING else RESTARTING
                cause = record.cause if kept.record.dormant else "the cluster was stopped"
                return msgspec.structs.replace(record, state=state, cause=cause)
        except OSError as error:
            problem = f"its arguments cannot be read: {error}"
        cause = f"it has not come back with the cluster, because {problem}. Create it again, or deploy it as a service"
        return msgspec.structs.replace(record, state=DEAD, cause=cause, dormant=True)

    def _remove(self, actor_id: str) -> None:
        for suffix in (".json", ".recipe", ".tmp"):
            with suppress(OSError):
                os.unlink(self._directory / f"{actor_id}{suffix}")
                config.sync_directory(self._directory)
