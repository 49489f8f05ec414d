"""Check that every moment of a history can be restored.

Each base is loaded and replayed up to the next one, whose state it must reach. Damage does not end the check: it goes
on from the next intact base. One state is in memory at a time.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from zcluster.admin.archive.format import Base, Chain, base_name
from zcluster.admin.archive.history import History, Moment
from zcluster.admin.archive.reading import base_names, missing, read_histories
from zcluster.admin.archive.replay import Source, damage_text, replay_from
from zcluster.admin.archive.target import Target
from zcluster.errors import DamagedBackup

RECHECKS_MAX: Final = 3


def check_beside_retention(
    target: Target, history: History, check: Callable[[History], list[str]]
) -> tuple[History, list[str]]:
    """Return the checked history and its problems. Start over if retention may have caused them meanwhile."""
    problems = check(history)
    for _ in range(RECHECKS_MAX):
        if not problems:
            break
        present = next((one for one in read_histories(target) if one.name == history.name), history)
        if present.head.bases[:1] == history.head.bases[:1]:
            break
        history = present
        problems = check(history)
    return history, problems


def evident_problems(target: Target, history: History) -> list[str]:
    """Return the problems that show without a replay."""
    stored = base_names(target, history.name)
    named = (base_name(history.name, base) for base in history.head.bases)
    return [*history.doubts, *(str(missing(target, name)) for name in named if name not in stored)]


def verify(source: Source) -> list[str]:
    """Replay a whole history, and return its problems."""
    problems = list(source.history.doubts)
    for chain, bases in source.history.stretches():
        problems += reversed(list(_problems_of(source, chain, bases)))
    return problems


def _problems_of(source: Source, chain: Chain, bases: Sequence[Base]) -> Iterator[str]:
    """Check the bases from the newest to the oldest, so that a replay also covers the logs of a damaged base."""
    history = source.history
    moment = Moment(source.target.address, history=history.name)
    following: Base | None = None
    following_hash = ""
    for base in reversed(bases):
        replay = None
        try:
            with replay_from(source, base) as replay:
                goal, goal_hash = following, following_hash
                following, following_hash = base, replay.machine.state_hash()
                replay.advance(chain, goal.index if goal else chain.last_index)
                if goal and replay.machine.state_hash() != goal_hash:
                    yield (
                        f"{moment.address}/{base_name(history.name, goal)} has another state than the log before it "
                        f"leads to. Do not rely on the entries {base.index + 1} to {goal.index}"
                    )
        except DamagedBackup as damage:
            if replay is None and base != bases[0]:
                yield f"{damage}. A restore has to start from an older base"
            else:
                yield damage_text(damage, history, moment, replay or base)
