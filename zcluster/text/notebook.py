"""HTML views of clients, clusters, futures and statuses for notebooks. `Live` keeps a cluster's view up to date.

Each `_repr_html_` calls a function here. Only the view of a cluster sends requests; the others use known values. The
content of a tag is escaped unless it is `Html`, which only `tag` creates.

Only `Live` imports IPython.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape
from typing import Any, Final

from zcluster.errors import Error, InvalidInput, NotRunning, NotSupported
from zcluster.status.problems import age_text
from zcluster.text import engine_words as words
from zcluster.text.escaping import escape_lines

EVERY_S_MIN: Final = 0.1
MESSAGE_MAX: Final = 1_000
"""The maximum number of characters shown of an exception's message."""
_COLOURS: Final = {"healthy": "#2a9d4a", "degraded": "#c98a00", "no_quorum": "#d1383d", "stopped": "#888"}
_HEAD: Final = ("node", "role", "term", "entries behind", "CPU", "memory", "up")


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


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> Html:
    body = [tag("tr", *(tag("td", cell, style="text-align: left") for cell in row)) for row in rows]
    return tag("table", tag("tr", *(tag("th", title, style="text-align: left") for title in head)), *body)


def _mark(state: str) -> Html:
    return tag("span", "● ", style=f"color: {_COLOURS.get(state, '#888')}")


# -- the forms --------------------------------------------------------------------------------------------------------
class StatusReport(dict[str, Any]):
    """The dict that `Cluster.status` returns, with an HTML view."""

    def _repr_html_(self) -> str:
        return status_form(self)


def status_form(status: Mapping[str, Any]) -> Html:
    engine = status["engine"]
    leads = f"{status['leader']} leads" if status["leader"] else f"no {words.leader_word(engine)}"
    if status["state"] == "stopped":
        leads = f"{len(status['nodes'])} nodes"
    term = words.term_phrase(engine, status["term"])
    title = tag("b", str(status["cluster"])), f" {status['state'].replace('_', ' ')} · {leads} · {engine}, {term}"
    parts = [tag("div", _mark(status["state"]), *title)]
    if status["state"] != "stopped":
        parts.append(_table(_HEAD, [_node_row(node, engine) for node in status["nodes"]]))
        tasks = f"{status['queued']:,} tasks queued, {status['tasks_per_s']:,.0f} finished per second"
        parts.append(tag("div", f"{len(status['workers'])} workers · {tasks}"))
    parts += [tag("div", problem) for problem in status["problems"]]
    parts += [tag("div", "Fix: ", tag("code", fix)) for fix in status["fix"]]
    return tag("div", *parts)


def _node_row(node: Mapping[str, Any], engine: str) -> list[str]:
    up = node["state"] == "up"
    lag, cpu, memory = node.get("lag"), node.get("cpu_percent"), node.get("rss_bytes")
    return [
        str(node["name"]),
        words.role_word(engine, str(node["role"])) if up else str(node.get("down_text") or "down"),
        words.term_text(engine, node.get("term")),
        "-" if lag is None or node["role"] == "leader" else f"{lag:,}",
        f"{cpu:.0f}%" if up and cpu is not None else "-",
        f"{memory / (1 << 20):.0f} MB" if up and memory is not None else "-",
        age_text(node.get("uptime_seconds")) if up else "-",
    ]


def cluster_form(status: Callable[[], Mapping[str, Any]], name: str) -> Html:
    """Like `status_form`, but show the error instead of a traceback if the cluster is gone."""
    try:
        return status_form(status())
    except Error as error:
        return tag("div", _mark("stopped"), tag("b", name), f" {error}")


def client_form(name: str, directory: str, options: Mapping[str, Any], closed: bool) -> Html:
    """Render a client. `options`: its task options."""
    told = ", ".join(f"{key}={value!r}" for key, value in options.items())
    parts = [tag("div", "Client of ", tag("b", name), " (closed)" if closed else "", " in ", tag("code", directory))]
    return tag("div", *parts, *([tag("div", "Tasks: ", tag("code", told))] if told else []))


def future_form(state: str, function: str, result: str, error: BaseException | None) -> Html:
    """Render a future. `function`: the task's name, if still known. `result`: the type of its return value."""
    colour = {"finished": "healthy", "raised": "no_quorum", "cancelled": "stopped"}.get(state, "degraded")
    about = " · ".join(part for part in (function, result) if part)
    parts = [_mark(colour), tag("b", f"Task {state}"), f" · {about}" if about else ""]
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
    Raises: NotSupported (not in a notebook).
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
                form = tag("div", _mark("stopped"), str(error))
                self.stop()
            if form != self._last:
                self._last = form
                self._display.update(self._make(form))


def _notebook() -> tuple[Callable[[str], Any], Callable[..., Any]]:
    """Return IPython's functions that wrap HTML and display it. Raises: NotSupported."""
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
