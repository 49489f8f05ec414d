"""Progress bars, drawn in a notebook, or else on standard error if that is a terminal."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from zcluster.base.text.escaping import escape

if TYPE_CHECKING:
    from rich.progress import Progress

REFRESH_S: Final = 0.1


def progress[T](futures: Iterable[Future[T]], description: str = "") -> list[Future[T]]:
    """Show a progress bar until all `futures` are done, and return them as a list.

    Ctrl-C ends the wait but does not cancel the tasks.
    """
    watched = list(futures)
    with bar(lambda: sum(future.done() for future in watched), len(watched), description):
        wait(watched)
    return watched


@contextmanager
def bar(done: Callable[[], int], total: int | None, description: str = "") -> Iterator[None]:
    """Show `done()` out of `total` while the block runs. `total` is None if it is unknown."""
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
        """Calls `done` each time it is drawn."""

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
    widget = Bar(*columns, refresh_per_second=1 / REFRESH_S, **settings)
    widget.add_task(escape(description), total=total)
    return widget


def _in_notebook() -> bool:
    ipython = sys.modules.get("IPython")
    shell = ipython.get_ipython() if ipython is not None else None
    return shell is not None and hasattr(shell, "kernel")


@contextmanager
def _notebook_bar(done: Callable[[], int], total: int | None, description: str) -> Iterator[None]:
    """Draw the bar as an IPython display. Rich's own notebook support needs ipywidgets, which may be missing."""
    from IPython.display import display

    widget = _make(done, total, description, auto_refresh=False)
    handle = display(widget, display_id=True)
    over = threading.Event()

    def refresh() -> None:
        while not over.wait(REFRESH_S):
            handle.update(widget)

    thread = threading.Thread(target=refresh, name="zcluster-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
        handle.update(widget)
