"""A notebook's display escapes users' text, and a live display stops when its subject ends."""

from __future__ import annotations

import json
import sys
from html.parser import HTMLParser
from queue import SimpleQueue
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from tests.unit.cli.conftest import a_node, a_status
from zcluster.admin.status.notebook import StatusReport, cluster_form, status_form
from zcluster.admin.status.plain import plain
from zcluster.admin.status.records import Down
from zcluster.base.problems import Problem
from zcluster.base.text.notebook import Live, client_form, future_form
from zcluster.errors import InvalidInput, NotRunning, NotSupported

EVIL = '<img src=x onerror="alert(1)">&amp;'
TAGS = {"div", "b", "i", "span", "code", "pre", "table", "tr", "th", "td"}


class Page(HTMLParser):
    """The tags and the text of a form."""

    def __init__(self, form: str) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.text = ""
        self.feed(form)
        self.close()

    def handle_starttag(self, tag: str, attrs: object) -> None:
        self.tags.append(tag)

    def handle_data(self, data: str) -> None:
        self.text += data


class BadError(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


def gone() -> dict[str, Any]:
    raise NotRunning(EVIL)


@pytest.mark.parametrize(
    "form",
    [
        status_form(a_status(cluster=EVIL, problem_details=[Problem("node_down", (EVIL,))], fix=[EVIL])),
        status_form(a_status(nodes=[a_node("n1", down=Down(text=EVIL))], leader=EVIL)),
        client_form(EVIL, EVIL, {"name": EVIL}, closed=True),
        future_form("pending", EVIL, "", None),
        future_form("raised", "", "", ValueError(EVIL)),
        cluster_form(gone, EVIL),
    ],
)
def test_text_of_users_stays_text(form: str) -> None:
    page = Page(form)
    assert set(page.tags) <= TAGS
    assert EVIL in page.text


def test_status_is_a_dict_that_a_notebook_draws() -> None:
    found = StatusReport.of(a_status())
    assert json.loads(json.dumps(found)) == plain(a_status())
    text = Page(found._repr_html_()).text
    assert "healthy · n3 leads · raft, term 2" in text
    assert Page(status_form(a_status(state="stopped", leader=None))).text.endswith("stopped · 3 nodes · raft, term 2")


def test_error_without_a_text_is_shown() -> None:
    assert "BadError" in future_form("raised", "", "", BadError())


# -- live -------------------------------------------------------------------------------------------------------------
class Notebook:
    """Stands for IPython, and keeps what is drawn."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, shell: object) -> None:
        self.drawn: SimpleQueue[str] = SimpleQueue()
        ipython, display = ModuleType("IPython"), ModuleType("IPython.display")
        vars(ipython).update(get_ipython=lambda: shell, display=display)
        vars(display).update(HTML=str, display=self._display)
        monkeypatch.setitem(sys.modules, "IPython", ipython)
        monkeypatch.setitem(sys.modules, "IPython.display", display)

    def _display(self, form: str, *, display_id: bool) -> SimpleNamespace:
        assert display_id
        self.drawn.put(form)
        return SimpleNamespace(update=self.drawn.put)


def test_live_form_is_drawn_anew_when_it_has_changed_and_ends_with_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    notebook = Notebook(monkeypatch, SimpleNamespace(kernel=1))
    forms = iter(["first", "first", "second"])

    def form() -> str:
        found = next(forms, None)
        if found is None:
            raise NotRunning("it is <gone>")
        return found

    live = Live("mine", form, 0.1)
    assert [notebook.drawn.get(timeout=30) for _ in range(2)] == ["first", "second"]
    assert Page(notebook.drawn.get(timeout=30)).text.endswith("it is <gone>")
    assert live._ended.wait(30)


def test_cell_that_is_run_again_ends_the_form_before(monkeypatch: pytest.MonkeyPatch) -> None:
    Notebook(monkeypatch, SimpleNamespace(kernel=1))
    first, other, second = (Live(name, lambda: "", 60) for name in ("a", "b", "a"))
    assert [live._ended.is_set() for live in (first, other, second)] == [True, False, False]
    other.stop()
    second.stop()


def test_live_says_what_to_do_where_there_is_no_notebook(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "IPython", None)
    with pytest.raises(NotSupported, match=r"IPython is not installed.*zcluster top"):
        Live("mine", str, 1)
    for shell in (None, SimpleNamespace()):  # a script; IPython in a terminal
        Notebook(monkeypatch, shell)
        with pytest.raises(NotSupported, match=r"only in a notebook.*zcluster top"):
            Live("mine", str, 1)
    for every in (0, -1, float("nan")):
        with pytest.raises(InvalidInput):
            Live("mine", str, every)
