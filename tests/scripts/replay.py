"""Run a scripted consensus scenario and report what the replicas did. See `tests/scripts/README.md`.

    # Why the output below is right.          A block: commands, `----`, what they print, an empty line.
    campaign 1                                A script is right when replaying it gives the script again;
    stabilize                                 so `replay` is all there is, and regenerating is writing its result.
    ----
    1 leads term 1

The replicas are production cores. Around them everything is by hand: time stands still, messages lie on the wires and
written data waits on a stalled disk until a command says otherwise. So a story is exact and has no randomness but the
seeded election timeouts. After every input the cores' invariants are checked, and what must hold of all replicas
together: with Raft one leader a term, one entry an index, no commit without a durable majority; with Paxos (`engine
paxos`) one value a slot and a ballot, kept promises, sealed changes; with both no stale read.

    python -m tests.scripts.replay [--write] FILE..

Does not live here: seeds, random faults and real files (the simulator); node, machines and clients.
"""

from __future__ import annotations

import argparse
import difflib
import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from tests.scripts.cluster import Cluster, LogWitness, Replica, SlotWitness
from tests.scripts.parts import ScriptError, Violation, Wire, Wires, number, words_of
from zcluster.base.types import (
    KIND_FRAMES,
    MS,
    PAXOS,
    RAFT,
    Configuration,
    Entry,
    HardState,
    SnapshotMeta,
    Term,
)
from zcluster.consensus import api
from zcluster.consensus.api import ConfigChange, CoreSettings
from zcluster.consensus.quorum import ballot_proposer, make_ballot
from zcluster.errors import Error
from zcluster.sim import world as simulation

__all__ = ["ScriptError", "Violation", "World", "main", "replay"]

_TIMES: Final = {"election_timeout", "heartbeat_interval", "lease_margin", "thrifty_delay"}


class World(Cluster):
    """Replicas, disks and the clock. Each `do_x`, here or of the wires, is the command x."""

    def run(self, command: str) -> list[str]:
        """Carry out one command. Returns its output. Raises: ScriptError, Violation."""
        verb, *words = command.split()
        owner = self.wires if hasattr(self.wires, f"do_{verb}") else self
        method: Callable[..., list[str] | None] | None = getattr(owner, f"do_{verb}", None)
        if method is None:
            raise ScriptError(f"unknown command {verb!r}; there are {', '.join(self.commands())}")
        plain = [word for word in words if "=" not in word]
        options = dict(word.split("=", 1) for word in words if "=" in word)
        try:
            inspect.signature(method).bind(*plain, **options)
        except TypeError as error:
            raise ScriptError(f"{verb}: {error}; usage: {(method.__doc__ or '').splitlines()[0]}") from None
        if verb not in ("engine", "replicas", "settings") and not self.lives:
            raise ScriptError("the first command must be `replicas`")
        try:
            lines = method(*plain, **options) or []
        except Violation:
            raise
        except simulation.Violation as violation:
            raise Violation(str(violation)) from violation
        except AssertionError as error:
            raise Violation(f"invariant of a core: {error or 'see the traceback'}") from error
        return lines + self._report()

    @classmethod
    def commands(cls) -> list[str]:
        return sorted(name[3:] for part in (cls, Wires) for name in vars(part) if name.startswith("do_"))

    # -- who is there -------------------------------------------------------------------------------------------------

    def do_engine(self, name: str) -> None:
        """engine raft|paxos: before everything else; raft by default."""
        if self.lives or name not in (RAFT, PAXOS):
            raise ScriptError("`engine raft` or `engine paxos` comes before `replicas`")
        self.engine = name
        self.words = self.wires.words = words_of(name)

    def do_settings(self, **fields: str) -> None:
        """settings FIELD=NUMBER ..: of `CoreSettings`; times in ms. Before `replicas`."""
        if self.lives:
            raise ScriptError("settings come before `replicas`")
        unknown = set(fields) - set(CoreSettings.__struct_fields__)
        if unknown:
            raise ScriptError(f"no such setting: {', '.join(sorted(unknown))}")
        values = {name: number(word) * (MS if name in _TIMES else 1) for name, word in fields.items()}
        self.settings = msgspec.structs.replace(self.settings, **values)

    def do_replicas(self, *ids: str, learners: str = "", durability: str = "fsync", accept_quorum: str = "0") -> None:
        """replicas ID .. [learners=ID,..] [durability=fsync|weak] [accept_quorum=N]: the first members, empty disks."""
        if self.lives:
            raise ScriptError("`replicas` comes once")
        if durability not in ("fsync", "weak"):
            raise ScriptError(f"durability is fsync or weak, not {durability!r}")
        self.weak = durability == "weak"
        named = tuple(number(word) for word in learners.split(",") if word)
        if number(accept_quorum) and self.engine != PAXOS:
            raise ScriptError("accept_quorum is for Paxos")
        self.initial = Configuration(tuple(map(number, ids)), named, accept_quorum=number(accept_quorum))
        if named and self.engine == PAXOS:
            raise ScriptError("with Paxos learners come by `change`: nothing but slots says who they are")
        new = partial(SlotWitness, initial=self.initial, clock=self) if self.engine == PAXOS else LogWitness
        self.witness = new(self.disks)
        for replica in (*self.initial.voters, *named):
            self._create(replica, self.initial)

    def do_join(self, replica: str) -> None:
        """join ID: a new process with an empty disk, that belongs to no configuration yet."""
        if number(replica) in self.disks:
            raise ScriptError(f"replica {replica} exists; ids are never used again")
        self.witness.joined(number(replica))
        self._create(number(replica), Configuration())

    def do_log(self, replica: str, *entries: str, term: str = "0", vote: str = "0", base: str = "0/0") -> None:
        """log ID [TERM[:DATA] ..] [term=T] [vote=ID] [base=INDEX/TERM]: what it finds on its disk when it starts."""
        found = self._alive(replica)
        if found.core.term or found.core.log.last_index or self.lives[found.id] > 1:
            raise ScriptError(f"replica {replica} has a past already")
        place, _, epoch = base.partition("/")
        index, base_term = number(place), self._term(epoch)
        disk = found.disk
        disk.entries = [
            Entry(index + i, self._term(under), KIND_FRAMES, data.encode())
            for i, (under, _, data) in enumerate((word.partition(":") for word in entries), 1)
            if under != "."
        ]
        if index:
            if self.engine == PAXOS:
                raise ScriptError("with Paxos a checkpoint comes by `compact`: what it covers must have been chosen")
            disk.snapshot = SnapshotMeta(index, base_term, self.initial)
        highest = max((entry.epoch for entry in disk.entries), default=base_term)
        promised = max(self._term(term), highest)
        disk.hard_state = HardState(promised, number(vote) or (self.engine == PAXOS) * ballot_proposer(promised))
        self._start(found.id, disk.recovered(hold_votes=False))

    def do_crash(self, *ids: str) -> None:
        """crash ID ..: at once; what is unsynced and what was under way to it is lost."""
        for word in ids:
            replica = self.replicas.pop(self._alive(word).id)
            replica.disk.queue.clear()
            self._leading.pop(replica.id, None)
            self.witness.exited(replica.id, all_down=not self.replicas)
            for wire in self.wires.to(replica.id):
                self._lose(wire)

    def do_restart(self, *ids: str, disk: str = "kept", boot: str = "same") -> None:
        """restart ID .. [disk=kept|suspect|wiped|damaged] [boot=same|new]: a new life."""
        if disk not in ("kept", "suspect", "wiped", "damaged") or boot not in ("same", "new"):
            raise ScriptError("restart: an option has none of its values")
        for word in ids:
            replica = number(word)
            if replica in self.replicas or replica not in self.disks:
                raise ScriptError(f"replica {word} is not down")
            found = self.disks[replica]
            found.stalled = found.weak
            if disk == "wiped":
                found.wipe()
            found.repair = found.repair or disk == "damaged"
            self.lives[replica] += 1
            self._start(replica, found.recovered(hold_votes=boot == "same", suspect=disk == "suspect"))

    def do_pause(self, replica: str) -> None:
        """pause ID: the process stops; what comes for it waits."""
        self._alive(replica).paused = True

    def do_resume(self, replica: str) -> list[str]:
        """resume ID: it takes in all that waited for it, and then looks at the clock."""
        found = self._alive(replica)
        found.paused = False
        lines = [self._deliver(wire) for wire in self.wires.to(found.id)]
        self._input(found, lambda: found.core.deadline(self.now))
        return lines

    # -- disks --------------------------------------------------------------------------------------------------------

    def do_stall(self, *ids: str) -> None:
        """stall ID ..: nothing that it writes from now on becomes durable."""
        for word in ids:
            self._alive(word).disk.stalled = True

    def do_sync(self, replica: str, count: str = "") -> None:
        """sync ID [COUNT]: the disk finishes all, or its COUNT oldest, writes and stays stalled."""
        found = self._alive(replica)
        waiting = len(found.disk.queue)
        if number(count or "0") > waiting:
            raise ScriptError(f"only {waiting} writes are on their way")
        self._input(found, partial(found.sync, number(count) if count else waiting, self.now))

    def do_release(self, *ids: str) -> None:
        """release ID ..: the disk finishes all and is instant again."""
        for word in ids:
            found = self._alive(word)
            self._input(found, partial(found.sync, len(found.disk.queue), self.now))
            found.disk.stalled = found.disk.weak

    def do_compact(self, replica: str, index: str = "") -> list[str]:
        """compact ID [INDEX]: a checkpoint is complete there (by default of all that was applied)."""
        found = self._alive(replica)
        core = found.core
        at = number(index) if index else core.handed_index
        term = core.log.term(at)
        if found.disk.queue and not found.disk.weak:
            raise ScriptError("its disk is stalled: no checkpoint is written either")
        if term is None or not 0 < at <= core.handed_index:
            raise ScriptError(f"replica {replica} has not applied {at}, or forgot it")
        meta = SnapshotMeta(at, term, core.configuration_at(at))
        self._input(found, lambda: core.compacted(meta))
        found.disk.checkpoint(meta, core.log.first_index)
        return [f"first index in memory: {core.log.first_index}"]

    # -- time ---------------------------------------------------------------------------------------------------------

    def do_tick(self, ms: str) -> None:
        """tick MS: time passes, deadline by deadline; nothing is delivered."""
        self._pass(number(ms) * MS, lambda: None)

    def do_run(self, ms: str) -> None:
        """run MS: time passes, and messages arrive as soon as they are sent."""
        self._settle()
        self._pass(number(ms) * MS, self._settle)

    def do_later(self, ms: str) -> None:
        """later MS: time passes, and nobody looks at the clock before the next command."""
        self.now += number(ms) * MS

    def do_campaign(self, replica: str, *, by: str = "timeout", proof: str = "") -> None:
        """campaign ID [by=timeout|transfer] [proof=DEAD]: its timer runs out, its leader tells it to, or DEAD died."""
        found = self._alive(replica)
        core = found.core
        if core.is_leader or by not in ("timeout", "transfer"):
            raise ScriptError("it leads already" if core.is_leader else f"by=timeout or by=transfer, not {by!r}")
        if by == "transfer":
            leader = core.leader
            if not leader:
                raise ScriptError(f"replica {replica} follows nobody who could tell it to campaign")
            wire = Wire(leader, core.leader_incarnation, found.id, api.TimeoutNow(core.term))
            self._input(found, lambda: core.step(leader, wire.incarnation, wire.message, self.now))
            return
        if proof:
            self.do_certify(proof, replica)
            self.now = max(self.now, min(core.election_at, self.now + self.settings.election_timeout))
        else:
            core.election_at = self.now
            core.stickiness.until = min(core.stickiness.until, self.now)
        self._input(found, lambda: core.deadline(self.now))

    def do_certify(self, dead: str, *ids: str) -> None:
        """certify DEAD[@LIFE] [ID ..]: proof that this life (the last one) has exited reaches ID (everybody)."""
        name, _, life = dead.partition("@")
        replica = number(name)
        exited = number(life) if life else self.lives.get(replica, 0)
        if not self._has_exited(replica, exited):
            raise ScriptError(f"life {exited} of replica {name} has not exited")
        for found in [self._alive(word) for word in ids] or list(self.replicas.values()):
            self._input(found, partial(found.core.peer_lost, replica, exited, self.now))

    # -- the wires ----------------------------------------------------------------------------------------------------

    def do_deliver(self, *choice: str, first: str = "") -> list[str]:
        """deliver [SELECTOR ..] [first=N]: deliver what is chosen, and what follows of it, until quiet; or N only."""
        if first:
            return [self._deliver(wire) for wire in self._arriving(choice, first)]
        return self._settle(*choice)

    def do_stabilize(self) -> None:
        """stabilize: deliver everything until quiet; only what comes of it is printed."""
        self._settle()

    def do_drop(self, *choice: str, first: str = "") -> list[str]:
        """drop [SELECTOR ..] [first=N]: lose it."""
        return [self._lose(wire) for wire in self.wires.chosen(choice, first)]

    # -- what clients ask ---------------------------------------------------------------------------------------------

    def do_propose(self, replica: str, data: str) -> list[str]:
        """propose ID DATA"""
        found = self._alive(replica)
        return self._ask(found, lambda: f"at {found.core.propose(data.encode(), self.now)[0]}")

    def do_change(self, replica: str, action: str, member: str) -> list[str]:
        """change ID add_learner|promote|remove MEMBER"""
        found = self._alive(replica)
        change = ConfigChange(action, number(member))
        return self._ask(found, lambda: f"at {found.core.propose_config(change, self.now)}")

    def do_transfer(self, replica: str, to: str = "0") -> list[str]:
        """transfer ID [TO]: hand leadership over (0: to the most up-to-date voter)."""
        found = self._alive(replica)
        return self._ask(found, lambda: found.core.transfer_leadership(number(to), self.now))

    def do_read(self, replica: str, token: str, lease: str = "no") -> list[str]:
        """read ID TOKEN [lease=yes]: a linearizable read."""
        found = self._alive(replica)
        self.witness.asked(number(token))
        return self._ask(found, lambda: found.core.read_barrier(number(token), self.now, lease=lease == "yes"))

    def do_bounded(self, replica: str, ms: str) -> list[str]:
        """bounded ID MS: a read at most so stale."""
        bound = number(ms) * MS
        index = self._alive(replica).core.bounded_index(self.now, bound)
        if index is None:
            return ["cannot say"]
        self.witness.bounded(index, self.now - bound)
        return [f"may be served at {index}"]

    def do_status(self, *ids: str) -> list[str]:
        """status [ID ..]: one line a replica."""
        chosen = [number(word) for word in ids] or sorted(self.disks)
        return [
            self.replicas[replica].describe(self.initial) if replica in self.replicas else f"{replica} down"
            for replica in chosen
        ]

    # -- words --------------------------------------------------------------------------------------------------------

    def _term(self, word: str) -> Term:
        """A term, or a ballot as number.replica."""
        if self.engine != PAXOS or word == "0":
            return number(word)
        count, dot, proposer = word.partition(".")
        if not dot:
            raise ScriptError(f"a ballot is number.replica, not {word!r}")
        return make_ballot(number(count), number(proposer))

    def _ask(self, replica: Replica, call: Callable[[], str | None]) -> list[str]:
        try:
            answer = call()
        except Error as error:
            return [self.words.refusal(error)]
        replica.pump(self.now)
        self._look(replica)
        return [answer] if answer else []


def replay(text: str) -> str:
    """The script with the output that its commands give now; a right script comes back as it is.

    Raises: ScriptError, Violation; both with the line.
    """
    world = World()
    written: list[str] = []
    for line, comments, commands in _blocks(text):
        output: list[str] = []
        for offset, command in enumerate(commands):
            try:
                output += world.run(command)
            except ScriptError as error:
                raise ScriptError(error.reason, line + offset) from error.__cause__
            except Violation as violation:
                raise Violation(f"line {line + offset}: {command}: {violation}") from violation.__cause__
        written += [*comments, *commands, *(["----", *output] if commands else []), ""]
    return "\n".join(written[:-1]) + "\n"


def _blocks(text: str) -> Iterator[tuple[int, list[str], list[str]]]:
    """(line of the first command, comments and empty lines before it, commands); output is left out."""
    comments: list[str] = []
    commands: list[str] = []
    first, in_output = 0, False
    for position, line in enumerate([*text.splitlines(), ""], 1):
        if line.strip() and in_output:
            continue
        if not line.strip():
            if commands and not in_output:
                raise ScriptError("a block needs `----` after its commands", position)
            if commands or comments:
                yield first, comments, commands
            comments, commands, in_output = [], [], False
        elif line == "----":
            in_output = True
        elif line.startswith("#"):
            comments.append(line)
        else:
            first = first if commands else position
            commands.append(line)


def main(arguments: Sequence[str] | None = None) -> int:
    """Replay scripts; print what differs. Returns 0, or 1 where something did and was not written."""
    parser = argparse.ArgumentParser(prog="python -m tests.scripts.replay", description="Replay scripts of a cluster.")
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE")
    parser.add_argument("--write", action="store_true", help="put the output that comes into the file")
    options = parser.parse_args(arguments)
    failed = False
    for path in options.files:
        try:
            text = path.read_text()
            now = replay(text)
        except (ScriptError, Violation, OSError, UnicodeDecodeError) as error:
            sys.stdout.write(f"{path}: {error}\n")
            failed = True
            continue
        if now != text and options.write:
            path.write_text(now)
        elif now != text:
            sys.stdout.writelines(difflib.unified_diff(text.splitlines(True), now.splitlines(True), str(path), "now"))
            failed = True
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
