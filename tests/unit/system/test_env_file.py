"""Environment files are read as their writers mean them, or refused."""

from __future__ import annotations

import io
import json
import os
import shlex
from pathlib import Path
from random import Random

import dotenv
import pytest

from tests.depth import deep
from zcluster.errors import InvalidInput
from zcluster.system.env_file import read_env_file


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("A=plain words  ", "plain words"),
        ("export A = 1 # a comment", "1"),
        ("A=pass#word=$HOME", "pass#word=$HOME"),
        ("A=#fff", "#fff"),
        ("A= # nothing", ""),
        ('A=""', ""),
        ("A='a \"b\" # \\n'", 'a "b" # \\n'),
        (r'A="say \"hi\"\n\\n C:\dir"#comment', 'say "hi"\n\\n C:\\dir'),
        (r'A="\r\t\$5 \${B} \\$"', "\r\t$5 ${B} \\$"),
        (r"A=a\tb", r"a\tb"),
        (r"A='Ada\'s \t shop'", r"Ada's \t shop"),
        ("A='C:\\dir\\'\n# it's a directory", "C:\\dir\\"),
        ('A="two\nlines"', "two\nlines"),
        ("\ufeffA=from Windows\r\n\r\n# end\r\n", "from Windows"),
        ("A=grüß\u00a0dich", "grüß\u00a0dich"),
    ],
)
def test_env_file_values(tmp_path: Path, line: str, value: str) -> None:
    (tmp_path / "env").write_bytes(line.encode())
    assert read_env_file(tmp_path / "env", expand=True).variables == {"A": value}


@pytest.mark.parametrize("line", ["secret", "A='secret", 'A="x"secret', "1A=secret", "A=secret\0"])
def test_env_file_errors_name_the_line_and_hide_its_text(tmp_path: Path, line: str) -> None:
    (tmp_path / "env").write_text(f"# first\nB=1\n{line}\n")
    with pytest.raises(InvalidInput, match="line 3") as raised:
        read_env_file(tmp_path / "env", expand=True)
    assert "secret" not in str(raised.value).partition("line 3")[2]


@pytest.mark.parametrize(
    ("written", "expanded"),
    [
        ("${ROOT}/media", "data/media"),
        ('"${ROOT} ${A}"', "data inherited"),
        ("${NOT_SET:-a b}${EMPTY:-c}${ROOT:-d}${EMPTY}", "a bcdata"),
        ("${LITERAL}", "${ROOT}"),
    ],
)
def test_a_reference_is_expanded_unless_that_is_turned_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str, expanded: str
) -> None:
    monkeypatch.setenv("A", "inherited")
    monkeypatch.setenv("ROOT", "overridden")
    (tmp_path / "env").write_text(f"ROOT=data\nEMPTY=\nLITERAL='${{ROOT}}'\nA={written}")
    assert read_env_file(tmp_path / "env", expand=False).variables["A"] == written.strip('"')
    variables, warnings = read_env_file(tmp_path / "env", expand=True)
    assert (variables["A"], warnings) == (expanded, [])


def test_a_name_without_braces_stays_and_is_warned_of_if_it_is_set(tmp_path: Path) -> None:
    (tmp_path / "env").write_text("A=pa$sword\nB=$A/bin")
    variables, (warning,) = read_env_file(tmp_path / "env", expand=True)
    assert variables == {"A": "pa$sword", "B": "$A/bin"}
    assert "line 2" in warning


@pytest.mark.parametrize("value", ["${secret}", "${secret", "${A:?secret}", "${B:-${A}}", "${A}" * 20])
def test_a_reference_that_cannot_be_expanded_is_refused(tmp_path: Path, value: str) -> None:
    (tmp_path / "env").write_text(f"A={'x' * 100_000}\nB={value}")
    with pytest.raises(InvalidInput, match="line 2") as raised:
        read_env_file(tmp_path / "env", expand=True)
    assert "secret" not in str(raised.value).partition("line 2")[2]


def test_an_env_file_that_cannot_be_read_again_is_refused(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(InvalidInput, match="not a regular file"):
        read_env_file(tmp_path / "pipe", expand=True)


PIECES = ("a", "é", "n", "t", " ", "\t", "\n", "#", "=", "'", '"', "\\", "$", "$$", "$B", "{", "}", "${B}")


def write_with_dotenv(path: Path, values: dict[str, str]) -> None:
    for name, value in values.items():
        dotenv.set_key(path, name, value, quote_mode="auto", export=name == "B")


def write_with_shlex(path: Path, values: dict[str, str]) -> None:
    path.write_text("".join(f"export {name}={shlex.quote(value)}\n" for name, value in values.items()))


def write_with_json(path: Path, values: dict[str, str]) -> None:
    lines = [f"{name}={json.dumps(value, ensure_ascii=False)}\r\n" for name, value in values.items()]
    path.write_text("".join(lines).replace("$", "\\$"), encoding="utf-8-sig")


@pytest.mark.parametrize("write", [write_with_dotenv, write_with_shlex, write_with_json])
def test_what_a_library_writes_is_read_back_or_refused(tmp_path: Path, write) -> None:
    outcomes = []
    for seed in range(deep(150)):
        draw = Random(seed)
        values = {name: "".join(draw.choices(PIECES, k=draw.randrange(6))) for name in "ABC"}
        write(tmp_path / str(seed), values)
        try:
            variables, warnings = read_env_file(tmp_path / str(seed), expand=True)
        except InvalidInput:
            outcomes.append("refused")
            continue
        if write is write_with_dotenv and "\\" in "".join(values.values()):
            # It doubles a backslash in single quotes, where shells and Docker Compose keep both.
            assert "both backslashes" in warnings[0], seed
            values = {name: value.replace("\\", "\\\\") for name, value in values.items()}
        assert variables == values, seed
        outcomes.append("read")
    assert outcomes.count("read") > 0.5 * len(outcomes)


def test_references_are_expanded_as_python_dotenv_does(tmp_path: Path) -> None:
    pieces = ("a", "/", "$", "$B", "${A}", "${B}", "${NOT_SET:-d e}", "${A:-d}")
    for seed in range(deep(150)):
        draw = Random(seed)
        values = [draw.choice(('"{}"', "{}")).format("".join(draw.choices(pieces, k=3))) for _ in range(2)]
        text = f"A=1\nB=2\nA={values[0]}\nC={values[1]}\n"
        (tmp_path / "env").write_text(text)
        assert read_env_file(tmp_path / "env", expand=True).variables == dotenv.dotenv_values(stream=io.StringIO(text))
