"""What people see of tasks: what these write, on the program's `sys.stdout` and `sys.stderr`, so that notebooks and
`redirect_stdout` get it too; and progress bars, on standard error or in a notebook, nothing where nobody looks."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, TypeVar

from zcluster.escaping import escape

if TYPE_CHECKING:
    from rich.progress import Progress

T = TypeVar("T")
REFRESH_S: Final = 0.1


def progress(futures: Iterable[Future[T]], description: str = "") -> list[Future[T]]:
    """Show how many of these are done until all are, and return them. Ctrl-C ends the waiting, not the tasks."""
    found = list(futures)
    with bar(lambda: sum(future.done() for future in found), len(found), description):
        wait(found)
    return found


@contextmanager
def bar(done: Callable[[], int], total: int | None, description: str = "") -> Iterator[None]:
    """Show `done()` of `total` (None: not known) as long as the block lasts."""
    if _in_notebook():
        with _notebook_bar(done, total, description):
            yield
        return
    from rich.console import Console

    console = Console(stderr=True)
    if not console.is_terminal:
        yield
        return
    with _make(done, total, description, console=console):
        yield


def _make(done: Callable[[], int], total: int | None, description: str, **settings: Any) -> Progress:
    from rich import progress as rich

    class Bar(rich.Progress):
        """One that asks how far things are whenever it is drawn."""

        def get_renderables(self) -> Iterable[Any]:
            if self.tasks:
                self.update(self.tasks[0].id, completed=done())
            return super().get_renderables()

    columns = (
        rich.TextColumn("{task.description}", markup=False),
        rich.BarColumn(),
        rich.MofNCompleteColumn(),
        rich.TimeElapsedColumn(),
        rich.TimeRemainingColumn(),
    )
    found = Bar(*columns, refresh_per_second=1 / REFRESH_S, **settings)
    found.add_task(escape(description), total=total)
    return found


def _in_notebook() -> bool:
    ipython = sys.modules.get("IPython")
    shell = ipython.get_ipython() if ipython is not None else None
    return shell is not None and hasattr(shell, "kernel")


@contextmanager
def _notebook_bar(done: Callable[[], int], total: int | None, description: str) -> Iterator[None]:
    """The same as a display that is updated; rich itself would need widgets that not everybody has."""
    from IPython.display import display

    found = _make(done, total, description, auto_refresh=False)
    handle = display(found, display_id=True)
    over = threading.Event()

    def refresh() -> None:
        while not over.wait(REFRESH_S):
            handle.update(found)

    thread = threading.Thread(target=refresh, name="zcluster-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
        handle.update(found)


# -- output ------------------------------------------------------------------------------------------------------------
def show_output(worker: str, stream: int, lines: bytes) -> None:
    """For `Link.on_output`."""
    _write(sys.stdout if stream == 1 else sys.stderr, lines)


def show_output_on_stderr(worker: str, stream: int, lines: bytes) -> None:
    """The same for a program whose standard output has another use."""
    _write(sys.stderr, lines)


def _write(target: Any, lines: bytes) -> None:
    if target is None:  # as under pythonw, or closed by a daemon
        return
    try:
        target.write(lines.decode())
    except UnicodeDecodeError:  # a task has written binary data, or text in another encoding
        if hasattr(target, "buffer"):
            target.flush()
            target.buffer.write(lines)
        else:
            target.write(lines.decode(errors="replace"))
    target.flush()
