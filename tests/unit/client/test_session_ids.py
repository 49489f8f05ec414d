"""No two write frames share a number, and the session's floor never passes a frame that awaits a reply."""

from __future__ import annotations

import itertools

from zcluster.base import wire
from zcluster.client.session import NO_SESSION, WINDOW, SessionIds

OPS = [[wire.OP_PUT, "k", b"v"]]


def make() -> SessionIds:
    numbers = itertools.count(100)
    return SessionIds(lambda: next(numbers))


def frame(ids: SessionIds, unanswered: list[int]) -> list[int]:
    """(session, id, floor) of the next frame."""
    floor = ids.floor(unanswered)
    assert floor is not None
    frame_id, body = ids.frame(floor, OPS)
    session, in_body, floor_in_body, ops = wire.decode(body)
    assert (in_body, floor_in_body, ops) == (frame_id, floor, OPS)
    return [session, frame_id, floor]


def test_registration_repeats_its_nonce() -> None:
    ids = make()
    assert ids.session == NO_SESSION
    assert wire.decode(ids.registration()) == [100, 0, 0, [[wire.OP_REGISTER]]]
    assert ids.registration() == ids.registration()
    ids.registered(7)
    ids.forgotten(6)
    assert ids.session == 7, "an older one is no news"
    ids.forgotten(7)
    assert ids.session == NO_SESSION
    assert wire.decode(ids.registration())[0] == 101


def test_floor_is_the_lowest_waiting_id() -> None:
    ids = make()
    ids.registered(7)
    assert frame(ids, []) == [7, 1, 1]
    assert frame(ids, [1]) == [7, 2, 1]
    assert frame(ids, [2]) == [7, 3, 2]
    assert frame(ids, []) == [7, 4, 4]
    ids.forgotten(7)
    ids.registered(8)
    assert frame(ids, []) == [8, 1, 1]


def test_full_window_gives_no_floor() -> None:
    ids = make()
    ids.registered(7)
    for _ in range(WINDOW):
        frame(ids, [1])
    assert ids.floor([1]) is None
    assert ids.floor([2]) == 2
