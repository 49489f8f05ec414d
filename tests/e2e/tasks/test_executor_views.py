"""A view from `Executor.options` shares the state of its executor."""

import time

import pytest

from zcluster import Executor


def test_view_waits_for_its_calls_and_cancels_them_without_releasing_the_workers():
    with Executor(max_workers=1) as executor:
        with executor.options(name="waited for") as view:
            waited_for = view.submit(time.sleep, 0.2)
        assert waited_for.done()

        view = executor.options(name="cancelled")
        endless = view.submit(time.sleep, 3600)
        try:
            view.cancel(running=True)
            assert endless.cancelled()
        finally:
            endless.cancel(running=True)

        with pytest.raises(KeyboardInterrupt), executor.options(name="interrupted"):
            raise KeyboardInterrupt
        assert executor.submit(pow, 2, 3).result(60) == 8
