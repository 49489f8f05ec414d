"""Changes the members of a simulated cluster, with the requests that `zcluster scale` and a wiped node make.

A *wish* is a sequence of changes: grow (add a learner and promote it), shrink, visit (add a learner and remove it), or
replace (after the loss of a disk, add a new replica and remove the old one, in any order). Wishes are queued. Each
change is sent to the current leader until a reply says that it is committed. A wish that takes too long is undone. The
process of a removed replica is stopped later, or never.

**The operator's atlas.** A disk is replaced, or a voter removed, only if every configuration that is or may yet be in
force keeps a quorum of voters with intact disks. That is enough for safety, however many disks are lost in turn. A
replica that lost its disk never votes again, so each election needs a majority of the remaining ones, which includes a
copy of every committed entry.
"""

from random import Random
from typing import Final

from zcluster.base import wire
from zcluster.base.types import MS, Configuration, Nanoseconds, ReplicaId, Term
from zcluster.consensus.api import ADD_LEARNER, PROMOTE, REMOVE, ConfigChange
from zcluster.consensus.quorum import service_quorum_size
from zcluster.node.requests import decode_configuration, encode_change, is_done
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.world import Violation, World
from zcluster.sim.world.cluster import Cluster
from zcluster.sim.world.process import Life

VOTERS_MAX: Final = 9
PAUSE: Final[Nanoseconds] = 20 * MS


class Wish:
    """A sequence of membership changes.

    Attributes:
        steps: the remaining changes.
        newcomer: the replica that was started for it.
        patience: the attempts until it is undone.
        must: it cannot be given up, because a disk is lost.
    """

    __slots__ = ("must", "newcomer", "patience", "steps")

    def __init__(
        self, steps: list[ConfigChange], patience: int, newcomer: ReplicaId = 0, *, must: bool = False
    ) -> None:
        self.steps = steps
        self.patience = patience
        self.newcomer = newcomer
        self.must = must


class Operator:
    """Requests membership changes.

    Attributes:
        voters_min: the cluster never shrinks below this.
        answered: the changes that were acknowledged.
        stops: the share of removed replicas whose process is stopped; the others keep running.
    """

    def __init__(
        self, world: World, cluster: Cluster, checkers: Checkers, *, voters_min: int, election_timeout: Nanoseconds
    ) -> None:
        self.answered = 0
        self.stops = 0.7
        self._world = world
        self._cluster = cluster
        self._checkers = checkers
        self._voters_min = voters_min
        self._election_timeout = election_timeout
        self._random: Random = world.random("operator")
        self._wishes: list[Wish] = []
        self._gone: set[ReplicaId] = set()  # their disks were replaced
        self._serial = 0
        self._asked: dict[int, tuple[Life, Term, ConfigChange]] = {}  # not answered yet, by request
        self._running = False
        self._hurried = False

    @property
    def busy(self) -> bool:
        return bool(self._wishes)

    @property
    def has_acted(self) -> bool:
        return self.busy or self._serial > 0

    @property
    def members(self) -> Configuration:
        """Return the latest configuration that any replica has committed."""
        return self._checkers.configurations.committed

    def hurry(self) -> None:
        """Stop undoing wishes that take too long: the faults have healed, so all of them must complete."""
        self._hurried = True

    def end(self) -> None:
        """Stop, because the cluster has been replaced."""
        self._wishes.clear()
        self._asked.clear()

    # -- wishes -------------------------------------------------------------------------------------------------------

    def grow(self, draw: Random) -> None:
        if self._room():
            self._add(draw, [ADD_LEARNER, PROMOTE])

    def visit(self, draw: Random) -> None:
        """Add a learner, and then remove it again."""
        if self._room():
            self._add(draw, [ADD_LEARNER, REMOVE])

    def shrink(self, draw: Random, victim: ReplicaId = 0) -> None:
        voters = self.members.voters
        if len(voters) > self._voters_min and not self.busy:
            self._begin(Wish([ConfigChange(REMOVE, victim or draw.choice(voters))], draw.choice((5, 30, 100))))

    def replace(self, draw: Random) -> None:
        """Replace a voter by a new replica, as after a broken disk."""
        candidates = [
            voter
            for voter in self.members.voters
            if self._cluster.nodes[voter].created and not self._cluster.nodes[voter].out and self.survives(voter)
        ]
        if not candidates:
            return
        broken = draw.choice(candidates)
        node = self._cluster.nodes[broken]
        self._cluster.crash(broken)
        node.disk.wipe()
        self._gone.add(broken)
        self._checkers.replicas[broken].damaged = True
        if draw.random() < 0.5:
            self._cluster.start(broken)  # an operator's mistake: the replica itself must notice that its disk is empty
        self._checkers.replicas[broken].wiped = True
        node.out = node.out or "its disk was replaced"
        newcomer = self._cluster.join()
        steps = [ConfigChange(ADD_LEARNER, newcomer), ConfigChange(PROMOTE, newcomer)]
        steps.insert(draw.choice((0, 1, 2)), ConfigChange(REMOVE, broken))
        self._begin(Wish(steps, 0, newcomer, must=True))

    def _room(self) -> bool:
        """Return whether another member fits below VOTERS_MAX, counting learners and the newcomers of queued wishes."""
        waiting = sum(bool(wish.newcomer) for wish in self._wishes)
        return len(self.members.voters) + len(self.members.learners) + waiting < VOTERS_MAX

    def _add(self, draw: Random, actions: list[str]) -> None:
        newcomer = self._cluster.join()
        steps = [ConfigChange(action, newcomer) for action in actions]
        self._begin(Wish(steps, draw.choice((5, 30, 100)), newcomer))

    def _begin(self, wish: Wish) -> None:
        self._wishes.append(wish)
        if not self._running:
            self._running = True
            self._world.after(0, self._advance)

    # -- one change after the other -----------------------------------------------------------------------------------

    def _advance(self) -> None:
        """Send the next change of the first wish to the leader."""
        if not self._wishes:
            self._running = False
            return
        wish = self._wishes[0]
        wish.patience -= 1
        if wish.patience < 0 and not wish.must and not self._hurried and not self._undo(wish):
            return
        change, leader = wish.steps[0], self._cluster.leader()
        pause = PAUSE
        life = self._cluster.nodes[leader].life if leader else None
        if life is not None and self._may_ask(change):
            self._serial += 1
            self._forget_the_dead()
            self._asked[self._serial] = (life, life.replica.core.term, change)
            self._cluster.change(leader, self._serial, encode_change(change))
            pause = 4 * self._election_timeout
        elif life is not None:
            self._wishes.append(self._wishes.pop(0))  # others may go first; a lost disk can always be replaced
            wish = self._wishes[0]
        self._world.after(pause, self._ask_again, wish, len(wish.steps), self._serial)

    def _ask_again(self, wish: Wish, left: int, serial: int) -> None:
        """Retry a change that was refused or not answered."""
        if self._wishes and self._wishes[0] is wish and len(wish.steps) == left and self._serial == serial:
            self._advance()

    def _undo(self, wish: Wish) -> bool:
        """Turn a wish into the steps that undo it. Return whether there are any."""
        if not wish.newcomer:
            self._end(wish)
            return False
        wish.must = True  # this much has to be
        wish.steps = [ConfigChange(REMOVE, wish.newcomer)]
        return True

    def _may_ask(self, change: ConfigChange) -> bool:
        """Return whether no other change is in flight, and a quorum survives whatever this one's outcome is."""
        self._forget_the_dead()
        others = any(asked != change for _, _, asked in self._asked.values())
        return not others and (change.replica in self._gone or self.survives(0, change))

    def survives(self, broken: ReplicaId, change: ConfigChange | None = None) -> bool:
        """Whether every configuration keeps a quorum of intact voters, without `broken` and after `change`."""
        self._forget_the_dead()
        changes = [asked for _, _, asked in self._asked.values()] + ([change] if change is not None else [])
        if broken:  # wishes in line will be asked for some time
            changes += [step for wish in self._wishes for step in wish.steps]
        for found in self._checkers.configurations.possible():
            for voters in (found.voters, *(_after(found.voters, one) for one in changes)):
                intact = sum(v not in self._gone and v != broken for v in voters)
                if intact < service_quorum_size(len(voters), found.accept_quorum):
                    return False
        return True

    def _forget_the_dead(self) -> None:
        """Drop the requests to dead processes: each is in the log by now, or never will be."""
        self._asked = {
            request: (life, term, change)
            for request, (life, term, change) in self._asked.items()
            if life.node.life is life and life.replica.core.is_leader and life.replica.core.term == term
        }

    # -- what comes back ----------------------------------------------------------------------------------------------

    def replied(self, head: bytes, body: bytes) -> None:
        """Handle a node's reply to a requested change: go on with the wish, give it up, or ask again later."""
        kind, request = wire.HEAD.unpack(head)
        found = self._asked.pop(request, None)
        if found is None or not self._wishes:
            return
        wish, change = self._wishes[0], found[2]
        if wish.steps[0] != change or (request != self._serial and kind != wire.RESULT):
            return  # of an attempt that was given up
        if kind == wire.RESULT:
            self._done(wish, change, decode_configuration(body))
        elif kind == wire.FAILED:
            _, text, *details = wire.decode(body)
            if details[:1] != ["last_voter"]:
                raise Violation("membership", f"{change} is refused: {text}")
            self._end(wish)
        else:
            self._world.after(self._random.randrange(2 * PAUSE), self._ask_again, wish, len(wish.steps), self._serial)

    def _done(self, wish: Wish, change: ConfigChange, configuration: Configuration) -> None:
        """Check an acknowledged change, perhaps schedule the stop of a removed replica, and go on to the next step."""
        if not is_done(change, configuration):
            raise Violation("membership", f"{change} is acknowledged by {configuration}")
        if configuration.index > self._checkers.highest:
            raise Violation("membership", f"{change} is acknowledged, {configuration} is not committed")
        self._checkers.configurations.check_answered(configuration)
        self.answered += 1
        if change.action == REMOVE:
            node = self._cluster.nodes[change.replica]
            if not node.out and self._random.random() < self.stops:
                pause = self._random.randrange(4 * self._election_timeout)
                self._world.after(pause, self._cluster.retire, change.replica, "removed")
        wish.steps.pop(0)
        if not wish.steps:
            self._end(wish)
        else:
            self._serial += 1  # what was asked before is over
            self._advance()

    def _end(self, wish: Wish) -> None:
        self._wishes.remove(wish)
        self._serial += 1
        self._world.after(0, self._advance)


def _after(voters: tuple[ReplicaId, ...], change: ConfigChange) -> tuple[ReplicaId, ...]:
    """Return the voters as they would be after `change`."""
    if change.action == PROMOTE:
        return tuple(sorted({*voters, change.replica}))
    if change.action == REMOVE and len(voters) > 1:
        return tuple(voter for voter in voters if voter != change.replica)
    return voters
