"""On a terminal, prose breaks between words. Commands, data and all that goes to a pipe keep their lines."""

from __future__ import annotations

import ast
import os
import pty
import re
import sys
import termios
import tty
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import make_dataclass
from itertools import pairwise
from pathlib import Path

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

import zcluster
from tests.unit.cli.conftest import FakeCluster, a_status
from tests.unit.cli.inspected import INSPECTED
from zcluster.base.problems import Fix
from zcluster.base.text.formatting import plain_table
from zcluster.base.text.wrapping import wrap
from zcluster.cli.main import VERBS, root
from zcluster.cli.shared.app import App

COPIED = [
    "zcluster -c x down --purge",
    "zcluster kill leader && zcluster status",
    "zcluster restore a --keys user: --only-missing",
    "zcluster restore a --keys a, --only-missing",
    "zcluster -c '/a; b. C, d (e)' up",
    "zcluster get 'it'\"'\"'s a; b'",
    "bin/zcluster up --nodes 5",
    "'/my tools/bin/zcluster' up --nodes 5",
    'pip install ".[gateway]"',
    "sudo -u ada zcluster -c x status",
    "/home/ada/my  clusters/old one",
    "~/my clusters",
    "`up --group GROUP`",
    "'the quarterly report, part 2'",
    "https://example.org/a-b/c,d",
]
words = st.text("abcxyz-é日本", min_size=1, max_size=12) | st.sampled_from(["e\u0301e\u0301", "node's", "nodes'"])
colored_words = words.map(lambda word: click.style(word, fg="red", bold=True))
units = words | colored_words | st.sampled_from(COPIED).map(lambda text: f"{text};")


def shown_width(text: str) -> int:
    return cell_len(click.unstyle(text))


@given(
    st.lists(units.filter(lambda unit: unit[0] != "-" and "  " not in unit), min_size=1),
    st.integers(0, 4),
    st.integers(5, 90),
)
def test_lines_are_filled_with_whole_words_and_commands(parts: list[str], indent: int, columns: int) -> None:
    margin = " " * indent
    expected = [margin + parts[0]]
    for part in parts[1:]:
        if shown_width(f"{expected[-1]} {part}") <= columns:
            expected[-1] += f" {part}"
        else:
            expected.append(margin + part)
    assert wrap(margin + " ".join(parts), columns, VERBS).split("\n") == expected


@pytest.mark.parametrize("copied", COPIED)
@pytest.mark.parametrize("ending", ["; or not", ", then wait", ". Then wait", " (a reason)", " · a fact", ""])
def test_text_to_copy_is_whole_and_ends_with_its_clause(copied: str, ending: str) -> None:
    assert wrap(f"run: {copied}{ending}", 1, VERBS) == f"run:\n{copied}" + ending.replace(" ", "\n")


def test_zcluster_as_a_noun_is_no_command() -> None:
    prose = "this zcluster supports only 3; a zcluster upgrade or zcluster starts none"
    assert wrap(prose, 1, VERBS).split("\n") == prose.split()


def test_last_cell_continues_below_itself() -> None:
    table = "\n".join(plain_table(["ID", "STATE", "NOTE"], [["a b", "done", "one two three four five six"]]))
    assert wrap(table, 32, VERBS) == "ID   STATE  NOTE\na b  done   one two three four\n            five six"
    assert wrap(table, 31, VERBS) == table
    assert wrap("a long first cell   and a second one", 24, VERBS) == "a long first cell   and\na second one"


@pytest.mark.parametrize("text", ["", "\n\n", " " * 50, "key\tone two three four five", "fits  \n  so does it"])
def test_blank_short_and_tabbed_lines_stay(text: str) -> None:
    assert wrap(text, 12, VERBS) == text


# -- the messages in the source ---------------------------------------------------------------------------------------
PROGRAM = re.compile(r"(\w+\.)*_?(command|program|zcluster)(\(.*\))?")
"""The expressions with which messages name zcluster."""
ARGUMENT = r"(?:-[-\w]+|[A-Z][A-Z_]+|\d\w*|<value>|&& zcluster \w+)"
COMMAND = re.compile(
    rf"<zcluster> [-<\w>]+(?: (?:set|show|list|add|end|{ARGUMENT}))*"
    rf"|(?:(?<=: )|(?<=\()|(?<=see )|(?<=run )|(?<=use ))(?:zcluster (?:{'|'.join(VERBS)})\b|pip \w+|etcdctl \w+"
    rf"|sysctl \S+\w|ulimit -\w+|chmod \+x)(?: {ARGUMENT})*"
)


def messages() -> Iterator[str]:
    """Yield the source's strings, with `<zcluster>` for the program and `<value>` for any other expression."""
    for path in Path(zcluster.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.JoinedStr):
                yield "".join(map(part_text, node.values))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value.replace("{command}", "<zcluster>")


def part_text(part: ast.expr) -> str:
    if isinstance(part, ast.Constant):
        return str(part.value)
    assert isinstance(part, ast.FormattedValue)
    return "<zcluster>" if PROGRAM.fullmatch(ast.unparse(part.value)) else "<value>"


@pytest.mark.medium
def test_no_command_in_the_source_is_broken() -> None:
    def filled(text: str) -> str:
        with_verbs = re.sub("<zcluster> (?=<value>|[A-Z])", "zcluster up ", text)  # an expression holds the verb
        return with_verbs.replace("<zcluster>", "zcluster")

    found = [(command, message) for message in messages() for command in COMMAND.findall(message)]
    assert len(found) > 200
    assert [command for command, message in found if filled(command) not in wrap(filled(message), 1, VERBS)] == []


# -- the streams ------------------------------------------------------------------------------------------------------
PROSE = "one two three four five six seven eight nine ten eleven twelve"
COLUMNS = 30
Read = Callable[[], str]
Logged = make_dataclass("Logged", ["process", "text"])


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Callable[..., Read]]:
    """Put a terminal in place of `sys.stdout` or `sys.stderr`, and return a function that reads what it shows."""
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", str(COLUMNS))
    with ExitStack() as stack:

        def attach(name: str, columns: int = COLUMNS) -> Read:
            ours, theirs = pty.openpty()
            stack.callback(os.close, ours)
            tty.setraw(theirs)
            termios.tcsetwinsize(theirs, (24, columns))
            stream = stack.enter_context(open(theirs, "w", encoding="utf-8"))
            stack.enter_context(monkeypatch.context()).setattr(sys, name, stream)

            def read() -> str:
                print(end="\0", file=stream, flush=True)
                shown = b""
                while not shown.endswith(b"\0"):
                    shown += os.read(ours, 4096)
                return click.unstyle(shown[:-1].decode())

            return read

        yield attach


def is_wrapped(shown: str, text: str) -> bool:
    lines = shown.splitlines()
    is_full = all(len(f"{line} {following.split()[0]}") > COLUMNS for line, following in pairwise(lines))
    return shown.split() == text.split() and max(map(len, lines)) <= COLUMNS and is_full


@pytest.mark.parametrize(("method", "label"), [("say", ""), ("warn", "warning: "), ("error", "error: ")])
def test_terminal_on_stderr_does_not_wrap_stdout(
    terminal: Callable[..., Read], capsys: pytest.CaptureFixture[str], method: str, label: str
) -> None:
    read = terminal("stderr")
    getattr(App(), method)(PROSE)
    App().explain(PROSE)
    assert is_wrapped(read(), label + PROSE)
    assert capsys.readouterr().out == f"{PROSE}\n"


def test_terminal_on_stdout_does_not_wrap_stderr(
    terminal: Callable[..., Read], capsys: pytest.CaptureFixture[str]
) -> None:
    read = terminal("stdout")
    App().explain(PROSE)
    App().error(PROSE)
    assert is_wrapped(read(), PROSE)
    assert capsys.readouterr().err == f"error: {PROSE}\n"


def test_data_and_json_are_not_wrapped(terminal: Callable[..., Read]) -> None:
    read_out = terminal("stdout")
    read_err = terminal("stderr")
    app = App()
    app.show(PROSE)
    app.say(PROSE, verbatim=True)
    app.error(f"it printed:\n{PROSE}")
    app.output_taken = True
    app.show(PROSE)
    app.json = True
    app.emit({"text": PROSE})
    assert read_out() == f"{PROSE}\n"
    assert read_err().count(PROSE) == 4


def test_terminal_of_unknown_width_is_not_wrapped(terminal: Callable[..., Read]) -> None:
    read = terminal("stderr", columns=0)
    App().say(PROSE)
    assert read() == f"{PROSE}\n"


def test_wrapped_text_is_escaped(terminal: Callable[..., Read]) -> None:
    read = terminal("stderr")
    App().say(f"\x1b[31m {PROSE}")
    assert is_wrapped(read(), rf"\x1b[31m {PROSE}")


def test_error_keeps_its_command(terminal: Callable[..., Read], cluster: FakeCluster) -> None:
    read = terminal("stderr", columns=20)
    cluster.spec.settings.workers = 0
    assert root.main(["submit", "math:sqrt", "4"], standalone_mode=False) == 6
    *prose, command = read().splitlines()
    assert max(map(len, prose)) <= 20
    assert command == "zcluster scale --workers 1"


def test_inspect_wraps_all_but_logs(
    terminal: Callable[..., Read], cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = terminal("stdout", columns=50)
    monkeypatch.setattr("zcluster.admin.inspect.inspect", lambda *_: INSPECTED)
    monkeypatch.setattr("zcluster.cli.observe.logs.log_files", lambda *_: [])
    monkeypatch.setattr("zcluster.cli.observe.logs.recent", lambda *_: [Logged("n3", PROSE)])
    assert root.main(["inspect", "n3"], standalone_mode=False) == 0
    *described, logged = read().splitlines()
    assert max(map(len, described)) <= 50
    assert logged == f"Logs         n3 | {PROSE}"


def test_status_keeps_its_commands(terminal: Callable[..., Read], cluster: FakeCluster) -> None:
    read = terminal("stdout")
    cluster.found = a_status(fix_details=[Fix("start", ("n1", "n2", "n3", "n4", "n5", "n6"), "upgrade")])
    root.main(["status"], standalone_mode=False)
    assert read().endswith("\nFix: upgrade zcluster, then:\nzcluster start n1 n2 n3 n4 n5 n6\n")
