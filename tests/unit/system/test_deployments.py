"""The file of deployments, and environment files."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from zcluster.errors import InvalidInput
from zcluster.system import deployments
from zcluster.system.deployments import Deployment
from zcluster.system.env_file import read_env_file

SHOP = Deployment(module="shop.jobs", directory="/srv/shop", number=1, deployed_ms=1)


def test_deployments_follow_a_renamed_directory_but_not_a_copy(tmp_path: Path) -> None:
    (tmp_path / "original").mkdir()
    deployments.save(tmp_path / "original", [SHOP])
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    (tmp_path / "original").rename(tmp_path / "renamed")

    assert deployments.read(tmp_path / "renamed") == (SHOP,)
    with pytest.raises(InvalidInput, match=r"copy of the one to which shop\.jobs was deployed"):
        deployments.read(tmp_path / "copy")


@pytest.mark.parametrize("content", [b"", b"[]", b'{"inode": "\xff"}'])
def test_a_damaged_file_is_named(tmp_path: Path, content: bytes) -> None:
    (tmp_path / deployments.FILE).write_bytes(content)
    with pytest.raises(InvalidInput, match=r"deployments\.json cannot be read"):
        deployments.read(tmp_path)


def test_select_refuses_a_module_that_is_not_deployed() -> None:
    assert deployments.select([SHOP], []) == deployments.select([SHOP], ["shop.jobs"]) == [SHOP]
    with pytest.raises(InvalidInput, match=r"deployed modules: shop\.jobs"):
        deployments.select([SHOP], ["shop.jobs", "shop"])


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
        ('A="two\nlines"', "two\nlines"),
        ("\ufeffA=from Windows\r\n\r\n# end\r\n", "from Windows"),
        ("A=grüß\u00a0dich", "grüß\u00a0dich"),
    ],
)
def test_env_file_values(tmp_path: Path, line: str, value: str) -> None:
    (tmp_path / "env").write_bytes(line.encode())
    assert read_env_file(tmp_path / "env").variables == {"A": value}


@pytest.mark.parametrize("line", ["secret", "A='secret", 'A="x"secret', "1A=secret", "A=secret\0"])
def test_env_file_errors_name_the_line_and_hide_its_text(tmp_path: Path, line: str) -> None:
    (tmp_path / "env").write_text(f"# first\nB=1\n{line}\n")
    with pytest.raises(InvalidInput, match="line 3") as raised:
        read_env_file(tmp_path / "env")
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
def test_a_reference_is_expanded_or_warned_of(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str, expanded: str
) -> None:
    monkeypatch.setenv("A", "inherited")
    monkeypatch.setenv("ROOT", "overridden")
    (tmp_path / "env").write_text(f"ROOT=data\nEMPTY=\nLITERAL='${{ROOT}}'\nA={written}")
    variables, (warning,) = read_env_file(tmp_path / "env")
    assert variables["A"] == written.strip('"')
    assert "line 4" in warning and "--expand-env" in warning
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
        read_env_file(tmp_path / "pipe")


def test_a_copy_keeps_the_original_deployments_inactive_until_each_is_deployed_or_undeployed(tmp_path: Path) -> None:
    mail = Deployment(module="mail", directory="/srv/mail", number=2)
    (tmp_path / "original").mkdir()
    deployments.save(tmp_path / "original", [SHOP, mail])
    copy = shutil.copytree(tmp_path / "original", tmp_path / "copy")
    assert deployments.read_inactive(tmp_path / "original") == ()
    assert deployments.read_inactive(copy) == (SHOP, mail)

    deployments.change(copy, (), [SHOP.module], [SHOP])
    assert (deployments.read(copy), deployments.read_inactive(copy)) == ((SHOP,), (mail,))
    deployments.change(copy, [SHOP], ["mail"])
    assert (deployments.read(copy), deployments.read_inactive(copy)) == ((SHOP,), ())
