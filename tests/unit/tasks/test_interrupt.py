"""What the interruption of a task prints."""

import sys

from zcluster.tasks import interrupt


def test_an_interruption_inside_a_finalizer_is_not_reported_but_other_errors_are(monkeypatch):
    reported = []
    monkeypatch.setattr(sys, "unraisablehook", lambda unraisable: reported.append(unraisable.exc_type))
    monkeypatch.setattr(interrupt, "requested", False)

    def finalizing(action):
        try:
            yield
        finally:
            action()

    next(finalizing(lambda: interrupt._raise(interrupt.SIGNAL, None)))
    next(finalizing(lambda: 1 / 0))
    assert (interrupt.requested, reported) == (True, [ZeroDivisionError])
