"""A change that another thread makes in the middle of a submit reaches the next task."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

# Pickling an `Interrupter` waits for another thread to change the entry before it, which is written already.
TRAP = """
from concurrent.futures import ThreadPoolExecutor
other = ThreadPoolExecutor(1)
other.submit(int).result()
due = []
class Interrupter:
    __slots__ = ()
    def __reduce__(self):
        if due: other.submit(due.pop(0)).result()
        return Interrupter, ()
"""
DEFINITIONS = """
import trap
table = {"rate": 0, "last": trap.Interrupter()}
class Rates:
    table = {"rate": 0, "last": trap.Interrupter()}
def in_global(): return table
def in_class(): return Rates.table
"""


def write_modules(directory: Path) -> None:
    (directory / "site-packages").mkdir()
    (directory / "site-packages/trap.py").write_text(TRAP)
    (directory / "shop.py").write_text(DEFINITIONS)


@pytest.mark.parametrize(
    "head",
    [
        DEFINITIONS,
        "from shop import in_class, in_global",
        "from shop import in_class, table\nin_global = lambda: table",
    ],
    ids=["script", "module", "imported"],
)
def test_a_change_during_any_pickle_is_not_lost(tmp_path: Path, head: str) -> None:
    write_modules(tmp_path)
    text = f"""
sys.path.append("site-packages")
{head}
def main():
    import trap
    for function in (in_global, in_class):
        def change(): function()["rate"] += 1
        for earlier_pickles in range(20):
            change()
            trap.due.extend([int] * earlier_pickles + [change])
            run(function)
            trap.due.clear()
            assert run(function)["rate"] == function()["rate"], (function, earlier_pickles)
if __name__ == "__main__": main()
"""
    script(tmp_path, text)


def test_data_that_is_resized_during_its_pickle_is_read_again_or_reported(tmp_path: Path) -> None:
    write_modules(tmp_path)
    text = """
        sys.path.append("site-packages")
        import zcluster
        from shop import in_global
        def main():
            import trap
            inner = in_global()["last"] = {"first": trap.Interrupter(), "second": 0}
            def grow(): inner[len(inner)] = 0
            for earlier_pickles in range(20):
                in_global()["rate"] += 1
                trap.due[:] = [int] * earlier_pickles + [grow]
                assert run(in_global)["rate"] == in_global()["rate"], earlier_pickles
            trap.due[:] = [grow] * 1000
            try: raise AssertionError(run(in_global)["rate"])
            except zcluster.Unpicklable as error: assert "keeps changing shop.table" in str(error), error
            trap.due.clear(); in_global()["rate"] += 1
            assert run(in_global)["rate"] == in_global()["rate"]
        if __name__ == "__main__": main()
    """
    script(tmp_path, text)


def test_a_submit_waits_for_the_settings_that_another_thread_is_reading(tmp_path: Path) -> None:
    text = """
        import threading
        from concurrent.futures import ThreadPoolExecutor
        from zcluster.tasks.shipping.program import Program
        from zcluster.tasks.shipping.setup import settings
        def limit(): return sys.getrecursionlimit()
        def main():
            other, futures, has_decided = ThreadPoolExecutor(1), [], threading.Event()
            def note_wait(frame, event, _):
                if frame.f_code.co_name == Program._prepare_locked.__name__: has_decided.set()
            def interrupt(frame, event, _):
                if frame.f_code is settings.read.__code__ and not futures:
                    futures.append(other.submit(runner.submit, limit))
                    other.submit(has_decided.set)
                    has_decided.wait()
            other.submit(sys.setprofile, note_wait).result()
            run(limit); run(limit)
            sys.setrecursionlimit(1234)
            sys.setprofile(interrupt)
            assert run(limit) == 1234
            sys.setprofile(None)
            assert runner.call(*futures[0].result()) == 1234
        if __name__ == "__main__": main()
    """
    script(tmp_path, text)
