"""Starts that are rehearsed on a copy of a running replica's disk.

A fault of recovery needs a rare state of the disk, a crash just then, and often damage too. A rehearsal supplies the
last two at any moment, and the cluster need not survive them:

    copy the disk -> a kill or a power cut -> damage -> perhaps a start that crashes -> a start, which is judged
    -> a power cut, which must change nothing -> more writes -> a crash, perhaps with more damage -> a start, judged

The judge is `checkers.recovery`. A rehearsal adds the rules that need to know the damage: a lost watermark, a lost
checkpoint and a bad frame that the checkpoint covers cost no entry.
"""

from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import msgspec

from zcluster.base.types import KIND_FRAMES, MS, PAXOS, Entry, HardState, StoredEntry, WriteBatch
from zcluster.node import start
from zcluster.sim.checkers.recovery import LogModel, Mishap, covered_index
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.world import Violation, World
from zcluster.sim.world.cluster import Cluster
from zcluster.sim.world.disk import Crashed
from zcluster.sim.world.harm import HARMS, harm_files, harm_newest_checkpoint, proven_frames
from zcluster.sim.world.process import Node
from zcluster.storage import record
from zcluster.storage.checkpoint import list_checkpoints, replace_file
from zcluster.storage.recover import CHECKPOINTS, Store
from zcluster.storage.witness import ForkedCopy
from zcluster.storage.writer import InlineWriter


class Rehearsal:
    """One rehearsal for a node whose process runs, and whose files are unharmed."""

    def __init__(self, world: World, cluster: Cluster, checkers: Checkers, node: Node, draw: Random) -> None:
        self._world = world
        self._cluster = cluster
        self._checkers = checkers
        self._node = node
        self._draw = draw
        self._disk = node.disk.copy(draw)
        self._boot = cluster.boot
        self._digest = record.cluster_digest(cluster.spec.cluster_id)
        self._is_paxos = cluster.spec.settings.engine == PAXOS
        self._has_witness = draw.random() < 0.5  # the log must hold its own without one
        self._mishap = Mishap()
        self._keeps_entries = True
        self._is_forked = False
        self._is_weak = cluster.spec.settings.durability != "fsync"
        self._story: list[str] = []

    def run(self, *, only_power_cut: bool = False) -> None:
        """Rehearse.

        Raises:
            Violation: A start has broken a rule.
        """
        try:
            if only_power_cut:
                self._crash("random")
                self._judge(self._open())
            elif self._node.copies and self._draw.random() < 0.04:
                self._unpack_copy_over()
            else:
                self._rehearse()
        except Violation as violation:
            raise Violation(violation.name, f"{violation.detail} (rehearsed: {', '.join(self._story)})") from violation

    def _rehearse(self) -> None:
        if self._draw.random() < 0.25:
            self._receive_checkpoint()
        self._crash()
        harms = (self._harm_anything, self._lose_checkpoint, self._flip_covered, self._put_copy_back)
        if self._draw.random() < 0.7:
            self._draw.choice((*harms, *harms, self._harm_anything, self._lose_watermark, self._lose_vote))()
        if self._is_forked:
            self._check_fork_is_not_repaired()
            return
        if self._draw.random() < 0.3:
            self._crash_in_start()
        store = self._open()
        if self._is_refused(store):
            return
        self._judge(store)
        if self._draw.random() < 0.5:
            self._go_on(store)

    # -- what happens to the copy -------------------------------------------------------------------------------------

    def _receive_checkpoint(self) -> None:
        """Add a peer's newer checkpoint, of which the log knows nothing yet."""
        peer = self._draw.choice(self._cluster.lives())
        for info in list_checkpoints(peer.node.disk, peer.store.checkpoints)[:1]:
            if info.index > max(self._checkpoint_indices(), default=0) and not self._cluster.is_harmed(peer.node):
                path = self._cluster.spec.data_directory(self._node.name) / CHECKPOINTS / info.path.name
                replace_file(self._disk, path, [bytes(peer.node.disk.current[str(info.path)].current)])
                self._story.append("a received checkpoint")

    def _crash(self, keep: str | None = None) -> None:
        keep = keep or self._draw.choice((None, None, "nothing", "random"))
        self._story.append("a kill" if keep is None else "a power cut")
        self._disk.kill()
        if keep is not None:
            self._disk.lose_cache(keep)
            self._boot += 1
            self._mishap = msgspec.structs.replace(self._mishap, rebooted=True, drops_unsynced=self._is_weak)

    def _crash_in_start(self) -> None:
        self._disk.crash_after = self._draw.randint(1, 24 if self._mishap.harmed else 8)
        self._story.append(f"a start up to its disk call {self._disk.crash_after}")
        with suppress(Crashed):
            self._open()
        self._crash()

    def _harmed(self, what: str, *, keeps_entries: bool = False) -> None:
        self._story.append(what)
        self._mishap = msgspec.structs.replace(self._mishap, harmed=True)
        self._keeps_entries = keeps_entries
        self._disk.flush(f"/{record.WATERMARK}")  # a later power cut must not take the evidence

    def _harm_anything(self) -> None:
        for harm in self._draw.choices(HARMS, k=self._draw.choice((1, 1, 2))):
            if harm(self._disk, self._digest, self._draw):
                self._harmed(harm.__name__.replace("_", " "))

    def _lose_watermark(self) -> None:
        """Harm the watermark, and perhaps a frame that a later one vouches for."""
        frames = proven_frames(self._disk, self._digest)
        harm_files(self._disk, self._disk.paths(f"/{record.WATERMARK}"), self._draw)
        self._story.append("harm watermark")
        vouched = [(path, frame) for path, frame in frames if frame.synced]
        if vouched and self._draw.random() < 0.7:
            path, frame = self._draw.choice(vouched[-3:])
            self._disk.flip(path, frame.synced - 1, 0)
            self._harmed("harm log")

    def _lose_vote(self) -> None:
        for path in (*self._disk.paths(".wal"), *self._disk.paths(f"/{record.WATERMARK}")):
            self._disk.lose(path)
        self._harmed("lose the whole log")

    def _lose_checkpoint(self) -> None:
        indices = self._checkpoint_indices()
        if harm_newest_checkpoint(self._disk, self._digest, self._draw):
            older = indices[1] if len(indices) > 1 else 0
            self._harmed("harm newest checkpoint", keeps_entries=older >= self._node.log_model.fallback_from)

    def _flip_covered(self) -> None:
        """Flip a bit before the first frame that reaches the checkpoint, which the replica itself has written."""
        covered = max(self._checkpoint_indices(), default=0)
        frames = proven_frames(self._disk, self._digest)
        for position, (path, frame) in enumerate(frames):
            payload = bytes(self._disk.current[path].current[frame.start : frame.end]) if frame.valid else b""
            records = record.decode_records(Path(path), payload, 0, len(payload))
            if any(type_ == record.PUT and index >= covered for type_, _, index, _, _ in records):
                if position and covered:
                    path, frame = self._draw.choice(frames[:position][-8:])
                    self._disk.flip(path, self._draw.randrange(frame.offset, frame.end), 0)
                    assert self._node.life is not None
                    is_own = self._node.log_model.fallback_from < covered == self._node.life.replica.checkpoints.index
                    self._harmed("flip a covered bit", keeps_entries=is_own and self._is_synced(covered))
                return

    def _put_copy_back(self) -> None:
        node = self._node
        if node.copies and self._cluster.would_notice(node, copy := self._draw.choice(node.copies)):
            if self._mishap.rebooted and copy.incarnation == node.log_model.incarnation:
                return  # the power cut may have taken the evidence
            self._disk.put_back(copy.disk, self._cluster.spec.data_directory(node.name))
            self._has_witness = True
            self._mishap = msgspec.structs.replace(self._mishap, put_back=True)
            self._harmed("an older copy")
            self._is_forked = copy.incarnation <= node.log_model.forked_up_to
            if self._draw.random() < 0.3:
                self._harm_anything()

    def _unpack_copy_over(self) -> None:
        """Check that a copy which is put over the newer files is reported, if a newer checkpoint proves that."""
        chosen = self._draw.choice(self._node.copies)
        if chosen.incarnation == self._node.log_model.incarnation:
            return  # the result can be exactly what a crash leaves
        copy = chosen.disk
        self._story.append("a copy unpacked over the files")
        self._disk.unpack(copy, "/")
        with suppress(start.Refused, ForkedCopy):
            found = self._open().recovered
            self._disk = copy.copy(self._draw)
            wanted = self._open().recovered
            term = wanted.hard_state.term
            has_newer_checkpoint = found.clean_stop and found.checkpoint is not None and found.checkpoint.epoch > term
            is_newer = covered_index(found) > max(start.last_index(wanted), covered_index(wanted))
            if is_newer and has_newer_checkpoint and not (found.unpacked_over or found.repair):
                raise Violation("recovery", f"{self._node.name} goes on from a newer checkpoint, in silence")

    def _check_fork_is_not_repaired(self) -> None:
        with suppress(start.Refused, ForkedCopy):
            found = self._open().recovered
            if found.repair or found.suspect_after is None:
                raise Violation("amnesia", f"{self._node.name} rejoins with commits that may have been given up")

    def _is_synced(self, index: int) -> bool:
        epoch = self._node.log_model.synced.epochs.get(index)
        return any(f"{index:020d}-{epoch or 0:020d}" in path for path in self._disk.durable)

    def _checkpoint_indices(self) -> list[int]:
        directory = self._cluster.spec.data_directory(self._node.name) / CHECKPOINTS
        return [info.index for info in list_checkpoints(self._disk, directory)]

    # -- what a start must find ---------------------------------------------------------------------------------------

    def _open(self) -> Store:
        memory_bytes_max = self._draw.choice((0, 1000, None))
        return self._cluster.open_store(self._node, self._disk, memory_bytes_max, self._boot, self._has_witness)

    def _is_refused(self, store: Store) -> bool:
        """Return whether the node refuses to start for good. A single node that waits for a repair is still judged."""
        try:
            start.check_usable(store, self._cluster.spec, self._node.name)
        except start.Refused as error:
            if self._mishap.harmed and store.recovered.repair and not store.recovered.wiped:
                return False
            if self._disk.paths(".wal") and "harm watermark" not in self._story:
                raise Violation("recovery", f"{self._node.name} is refused: {error}") from error
            return True
        return False

    def _judge(self, store: Store) -> None:
        node, found = self._node, store.recovered
        node.log_model.check(found, self._mishap, is_paxos=self._is_paxos)
        if self._mishap.harmed and self._keeps_entries:
            node.log_model.check_log(found, self._mishap, is_paxos=self._is_paxos)
        if max(self._checkpoint_indices(), default=0) > covered_index(found):
            raise Violation("recovery", f"{node.name} keeps a checkpoint that it cannot use")
        for entry in self._draw.sample(found.entries, min(3, len(found.entries))):
            whole = store.log_reader.read(entry.index, entry.index + 1)[0] if isinstance(entry, StoredEntry) else entry
            if whole != self._checkers.with_data(node.id, entry.index, entry.epoch):
                raise Violation("storage", f"{node.name} reads another entry {entry.index} than it wrote")
        self._judge_core(store)

    def _judge_core(self, store: Store) -> None:
        """Check the core that would run on this store."""
        node, found, options = self._node, store.recovered, self._cluster.options
        recovered = start.recovered_core(found, store.identity.configuration)
        core = options.core_class(node.id, 1, options.core, recovered, self._draw, self._world.now)
        self._checkers.check_started(node.id, found, core)
        has_peers = len(core.membership.current.voters) > 1
        is_free = self._mishap.rebooted or core.repair or (found.clean_stop and found.stopped_at < self._world.now)
        if has_peers and not (is_free or core.stickiness.binds(self._world.now)):
            raise Violation("lease", f"{node.name} would vote at once, against a promise that it may have made")

    def _go_on(self, store: Store) -> None:
        """Check that what was found is durable, and that the log can be continued."""
        found = store.recovered
        model = LogModel(self._node.name)
        model.recovered(found)
        self._mishap = Mishap()
        self._story.append("a start")
        dice = self._draw.random()
        if dice < 0.6:
            self._write_more(store, model)
        elif dice > 0.85:
            self._write_buffered(store, model)
        self._crash("random" if dice > 0.85 else None)
        if self._disk.has_latent_harm:
            self._harmed("harm that the first start had no need to find")
        elif self._draw.random() < 0.5 and model.incarnation:
            self._draw.choice((self._lose_checkpoint, self._harm_anything))()
        again = self._open()
        model.check(again.recovered, self._mishap, is_paxos=self._is_paxos)
        if model.incarnation:
            self._judge_core(again)

    def _write_more(self, store: Store, model: LogModel) -> None:
        """Take an incarnation, append entries, and perhaps learn of a term and then vote in it."""
        found, draw = store.recovered, self._draw
        writer = InlineWriter(store.wal, "fsync", lambda: None, lambda: self._world.now)
        model.incarnation = start.take_incarnation(writer, lambda: None, found)
        last = max(start.last_index(found), covered_index(found), found.chosen)
        term = start.hard_state(found).term
        batches = [
            WriteBatch(seq, entries=(Entry(last + seq, term, KIND_FRAMES, bytes(draw.choice((9, 3000)))),))
            for seq in range(1, draw.randint(1, 3))
        ]
        if draw.random() < 0.5 and not self._is_paxos:
            batches += [WriteBatch(3, HardState(term + 1)), WriteBatch(4, HardState(term + 1, self._node.id))]
        for batch in batches:
            model.submitted(batch)
            writer.submit(batch)
            model.acknowledged(batch.seq, all_synced=True)
        self._story.append("more writes")
        if draw.random() < 0.15:
            writer.close(True)
            model.stopped_cleanly = True
            self._story.append("a stop")

    def _write_buffered(self, store: Store, model: LogModel) -> None:
        """Write entries and terms at any stage of a background sync."""
        found, draw, clock = store.recovered, self._draw, count(self._world.now, 2 * MS)
        writer = InlineWriter(store.wal, "buffered:1ms", lambda: None, clock.__next__, immediate=False)
        model.incarnation = start.take_incarnation(writer, writer.background_step, found)
        last = max(start.last_index(found), covered_index(found), found.chosen)
        term = start.hard_state(found).term
        for seq in range(1, draw.randint(3, 6)):
            hard_state = HardState(term + seq) if draw.random() < 0.2 else None
            batch = WriteBatch(seq, hard_state, entries=(Entry(last + seq, term, KIND_FRAMES, bytes(700)),))
            model.submitted(batch)
            writer.submit(batch)
            writer.pump()
            if draw.random() < 0.7:
                writer.background_step()
            model.acknowledged(writer.completed().seq, all_synced=not writer.completed().unsynced_bytes)
        self._is_weak = True
        self._story.append("buffered writes")
