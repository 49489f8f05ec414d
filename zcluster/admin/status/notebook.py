"""The HTML view of a cluster's status, for notebooks."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from zcluster.admin.status.plain import plain
from zcluster.admin.status.records import NodeStatus, Status
from zcluster.base.problems import text
from zcluster.base.text import engine_words as words
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import age_text
from zcluster.base.text.notebook import Html, mark, tag
from zcluster.errors import Error

_HEAD: Final = ("node", "role", "term", "entries behind", "CPU", "memory", "up")


class StatusReport(dict[str, Any]):
    """The dict that `Cluster.status` returns, with an HTML view."""

    _html: str | None = None

    @classmethod
    def of(cls, status: Status) -> StatusReport:
        report = cls(plain(status))
        report._html = str(status_form(status))
        return report

    def _repr_html_(self) -> str | None:
        return self._html


def status_form(status: Status) -> Html:
    """Render a status: a headline, the open problems, a table of the nodes, and the fixes."""
    engine = status.engine
    if status.state == "stopped":
        leads = f"{len(status.nodes)} nodes"
    elif status.leader:
        leads = f"{status.leader} leads"
    else:
        leads = f"no {words.leader_word(engine)}"
    term = words.term_phrase(engine, status.term)
    title = tag("b", status.cluster), f" {status.state.replace('_', ' ')} · {leads} · {engine}, {term}"
    parts = [tag("div", mark(status.state), *title)]
    parts += [tag("div", tag("b", "Problem: "), escape(text(problem))) for problem in status.shown_problems]
    if status.state != "stopped":
        parts.append(_table(_HEAD, [_node_row(node, engine) for node in status.nodes]))
        tasks = f"{status.queued:,} tasks queued, {status.tasks_per_s:,.0f} finished per second"
        parts.append(tag("div", f"{len(status.workers)} workers · {tasks}"))
    parts += [tag("div", "Fix: ", tag("code", escape(fix))) for fix in status.open_fix]
    return tag("div", *parts)


def _node_row(node: NodeStatus, engine: str) -> list[str]:
    """Return a node's cells, in the order of `_HEAD`."""
    role = words.role_word(engine, node.role)
    if node.down is not None:
        role = node.down.text or "down"
    lag = "-"
    if node.lag is not None and node.role != "leader":
        lag = f"{node.lag:,}"
    cells = [node.name, role, words.term_text(engine, node.term), lag]
    usage = node.usage
    if not usage:
        return [*cells, "-", "-", "-"]
    megabytes = usage.rss_bytes / (1 << 20)
    return [*cells, f"{usage.cpu_percent:.0f}%", f"{megabytes:.0f} MB", age_text(usage.uptime_seconds)]


def cluster_form(status: Callable[[], Status], name: str) -> Html:
    """Like `status_form`, but show the error instead of a traceback if the cluster is gone."""
    try:
        return status_form(status())
    except Error as error:
        return tag("div", mark("stopped"), tag("b", name), f" {error}")


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> Html:
    body = [tag("tr", *(tag("td", cell, style="text-align: left") for cell in row)) for row in rows]
    return tag("table", tag("tr", *(tag("th", title, style="text-align: left") for title in head)), *body)
