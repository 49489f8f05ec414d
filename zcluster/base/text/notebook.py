"""HTML views of clients and futures for notebooks; `status.notebook` has a cluster's. `Live` keeps a view up to date.

The views send no requests. The content of a tag is escaped unless it is `Html`, which only `tag` creates.

Only `Live` imports IPython.
"""

import threading
from collections.abc import Callable, Mapping
from html import escape
from typing import Any, Final

from zcluster.base.text.escaping import escape_lines
from zcluster.errors import InvalidInput, NotRunning, NotSupported

EVERY_S_MIN: Final = 0.1
MESSAGE_MAX: Final = 1_000
"""The maximum number of characters shown of an exception's message."""
_COLOURS: Final = {"healthy": "#2a9d4a", "degraded": "#c98a00", "no_quorum": "#d1383d", "stopped": "#888"}


class Html(str):
    """Markup, which is not escaped again."""


def tag(name: str, *parts: str, style: str = "") -> Html:
    """Build an HTML element.

    >>> tag("b", "1 < 2", tag("i", "&"))
    '<b>1 &lt; 2<i>&amp;</i></b>'
    """
    content = "".join(part if isinstance(part, Html) else escape(escape_lines(part)) for part in parts)
    attribute = f' style="{escape(style)}"' if style else ""
    return Html(f"<{name}{attribute}>{content}</{name}>")


def mark(state: str) -> Html:
    """Return a dot in the colour of a cluster's state."""
    return tag("span", "● ", style=f"color: {_COLOURS.get(state, '#888')}")


# -- the forms --------------------------------------------------------------------------------------------------------
def client_form(name: str, directory: str, options: Mapping[str, Any], closed: bool) -> Html:
    """Render a client. `options`: its task options."""
    told = ", ".join(f"{key}={value!r}" for key, value in options.items())
    parts = [tag("div", "Client of ", tag("b", name), " (closed)" if closed else "", " in ", tag("code", directory))]
    return tag("div", *parts, *([tag("div", "Tasks: ", tag("code", told))] if told else []))


def future_form(state: str, function: str, result: str, error: BaseException | None) -> Html:
    """Render a future. `function`: the task's name, if still known. `result`: the type of its return value."""
    colour = {"finished": "healthy", "raised": "no_quorum", "cancelled": "stopped"}.get(state, "degraded")
    about = " · ".join(part for part in (function, result) if part)
    parts = [mark(colour), tag("b", f"Task {state}"), f" · {about}" if about else ""]
    if error is not None:
        parts.append(tag("pre", f"{type(error).__name__}: {_message(error)}"))
    return tag("div", *parts)


def _message(error: BaseException) -> str:
    try:
        return str(error)[:MESSAGE_MAX]
    except Exception:  # the exception's class is user code
        return "(its message cannot be shown)"


# -- kept up to date --------------------------------------------------------------------------------------------------
class Live:
    """A view in a notebook that is refreshed periodically, until `stop` is called or its subject is gone.

    Args:
        name: identifies the view. A second view with the same name, as after rerunning a cell, stops the first.
        form: renders the view; raises NotRunning when there is nothing left to show.

    Raises:
        NotSupported: Not in a notebook.
    """

    _shown: Final[dict[str, Live]] = {}

    def __init__(self, name: str, form: Callable[[], str], every_s: float) -> None:
        if not every_s >= EVERY_S_MIN:
            raise InvalidInput(f"every must be at least {EVERY_S_MIN} seconds, not {every_s!r}")
        self._form = form
        self._every_s = every_s
        self._ended = threading.Event()
        self._make, show = _notebook()
        self._last = form()
        if before := self._shown.get(name):
            before.stop()
        self._shown[name] = self
        self._display = show(self._make(self._last), display_id=True)
        threading.Thread(target=self._run, name="zcluster-live", daemon=True).start()

    def stop(self) -> None:
        """Stop refreshing. The last view stays visible."""
        self._ended.set()

    def _ipython_display_(self) -> None:
        """Display nothing: the view is already shown, even if it is the cell's last expression."""

    def _run(self) -> None:
        while not self._ended.wait(self._every_s):
            try:
                form = self._form()
            except NotRunning as error:
                form = tag("div", mark("stopped"), str(error))
                self.stop()
            if form != self._last:
                self._last = form
                self._display.update(self._make(form))


def _notebook() -> tuple[Callable[[str], Any], Callable[..., Any]]:
    """Return IPython's functions that wrap HTML and display it.

    Raises:
        NotSupported: IPython is not installed, or this process is not a notebook's kernel.
    """
    try:
        from IPython import get_ipython
        from IPython.display import HTML, display
    except ImportError:
        raise NotSupported(
            "live() needs a notebook, but IPython is not installed here; in a terminal use: zcluster top"
        ) from None
    if not hasattr(get_ipython(), "kernel"):
        raise NotSupported("live() works only in a notebook; in a terminal use: zcluster top")
    return HTML, display
