"""What a notebook shows of clients, clusters, futures and statuses; `Live` keeps a cluster's form up to date.

Each `_repr_html_` calls a function here. They only look at what is known already, but for a cluster's, which asks the
cluster. Whatever is put into a tag is escaped, unless it is `Html`, which only `tag` makes.

IPython is imported by `Live` alone.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape
from typing import Any, Final

from zcluster import engine_words as words
from zcluster.errors import Error, InvalidInput, NotRunning, NotSupported
from zcluster.escaping import escape_lines
from zcluster.status import age_text

EVERY_S_MIN: Final = 0.1
MESSAGE_MAX: Final = 1_000
"""Characters of an exception's message."""
_COLOURS: Final = {"healthy": "#2a9d4a", "degraded": "#c98a00", "no_quorum": "#d1383d", "stopped": "#888"}
_HEAD: Final = ("node", "role", "term", "entries behind", "CPU", "memory", "up")


class Html(str):
    """Markup, not text."""


def tag(name: str, *parts: str, style: str = "") -> Html:
    """An element.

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
    """What `Cluster.status` gives: a dict."""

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
        tasks = f"{status['queued']:,} tasks wait, {status['tasks_per_s']:,.0f} end a second"
        parts.append(tag("div", f"{len(status['workers'])} workers · {tasks}"))
    parts += [tag("div", problem) for problem in status["problems"]]
    parts += [tag("div", "What helps: ", tag("code", fix)) for fix in status["fix"]]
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
    """As `status_form`, or why there is no status: a notebook shows no traceback for a cluster that is gone."""
    try:
        return status_form(status())
    except Error as error:
        return tag("div", _mark("stopped"), tag("b", name), f" {error}")


def client_form(name: str, directory: str, options: Mapping[str, Any], closed: bool) -> Html:
    """`options`: those of its tasks."""
    told = ", ".join(f"{key}={value!r}" for key, value in options.items())
    parts = [tag("div", "Client of ", tag("b", name), " (closed)" if closed else "", " in ", tag("code", directory))]
    return tag("div", *parts, *([tag("div", "Tasks: ", tag("code", told))] if told else []))


def future_form(state: str, function: str, result: str, error: BaseException | None) -> Html:
    """`function`: its name, while it is known; `result`: the type of what it returned."""
    colour = {"finished": "healthy", "raised": "no_quorum", "cancelled": "stopped"}.get(state, "degraded")
    about = " · ".join(part for part in (function, result) if part)
    parts = [_mark(colour), tag("b", f"Task {state}"), f" · {about}" if about else ""]
    if error is not None:
        parts.append(tag("pre", f"{type(error).__name__}: {_message(error)}"))
    return tag("div", *parts)


def _message(error: BaseException) -> str:
    try:
        return str(error)[:MESSAGE_MAX]
    except Exception:  # the user's own class
        return "(its message cannot be shown)"


# -- kept up to date --------------------------------------------------------------------------------------------------
class Live:
    """A form in a notebook that is drawn anew every so often, until `stop` or the end of what it shows.

    Args:
        name: there is one for each name; a second one, as after running a cell again, ends the first.
        form: gives it. Raises: NotRunning, when there will be nothing more to show.
    Raises: NotSupported (this is no notebook).
    """

    _shown: Final[dict[str, Live]] = {}

    def __init__(self, name: str, form: Callable[[], str], every_s: float) -> None:
        if not every_s >= EVERY_S_MIN:
            raise InvalidInput(f"every: at least {EVERY_S_MIN} seconds, not {every_s!r}")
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
        """What is shown stays."""
        self._ended.set()

    def _ipython_display_(self) -> None:
        """It is shown already, also when the cell ends with it."""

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
    """How this notebook makes an object of HTML, and shows one. Raises: NotSupported."""
    try:
        from IPython import get_ipython
        from IPython.display import HTML, display
    except ImportError:
        raise NotSupported(
            "live() draws in a notebook, and IPython is not installed here; in a terminal use: zcluster top"
        ) from None
    if not hasattr(get_ipython(), "kernel"):
        raise NotSupported("live() draws in a notebook, and this is none; in a terminal use: zcluster top")
    return HTML, display
