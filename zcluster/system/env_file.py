"""Read a file of `NAME=value` lines. Messages name a line but never quote its value, which may be a secret."""

from __future__ import annotations

import os
import re
from collections import ChainMap
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from zcluster.config import decode_text
from zcluster.errors import InvalidInput
from zcluster.system.inputs import read_limited

WARNINGS_MAX: Final = 10
ENV_FILE_BYTES_MAX: Final = 1 << 20
_ENV_LINE: Final = re.compile(
    r"""[ \t]*+
    (?: (?:export[ \t]++)? (?P<name>[A-Za-z_]\w*+) [ \t]*+ = [ \t]*+
        (?: '(?P<single>[^'\0]*+)'
          | "(?P<double>(?:[^"\\\0]|\\[^\0])*+)"
          | (?P<bare>(?!['"]|(?<=[ \t])\#) [^\s\0]++ (?:[ \t]++ [^\s\0\#][^\s\0]*+)*+)
        )?
    )?
    [ \t]*+ (?:\#[^\n]*+)? (?:\n|\Z)""",
    re.VERBOSE | re.ASCII,
)
"""One assignment, comment or empty line. A quoted value may span lines; in a bare one, ` #` begins a comment."""
_REFERENCE: Final = re.compile(r"\$\{(?:(?P<name>[A-Za-z_]\w*+)(?::-(?P<default>[^{}]*+))?\})?", re.ASCII)
"""`${NAME}` or `${NAME:-default}`. Any other `${` matches without a name."""
_WITHOUT_BRACES: Final = re.compile(r"\$([A-Za-z_]\w*+)", re.ASCII)


class EnvFile(NamedTuple):
    """The content of an environment file. `warnings` name the lines whose references stay as they are."""

    variables: dict[str, str]
    warnings: list[str]


def read_env_file(path: Path, *, expand: bool = False) -> EnvFile:
    """Read an environment file.

    Args:
        expand: outside single quotes, replace `${NAME}` by its value on an earlier line, or else in this process.

    Raises:
        InvalidInput: The file is unreadable, not a regular file, too long or not UTF-8, a line is malformed, or a
            reference cannot be expanded.
    """
    text = _read_text(path)
    variables: dict[str, str] = {}
    known = ChainMap(variables, os.environ)
    warnings = []
    position = 0
    number = 1
    room = ENV_FILE_BYTES_MAX
    while position < len(text):
        line = _ENV_LINE.match(text, position)
        where = f"{path}, line {number}"
        if line is None:
            raise InvalidInput(f"{where}: expected NAME=value, NAME='value' or NAME=\"value\"")
        position = line.end()
        number += line[0].count("\n")
        if not line["name"]:
            continue
        value = _unquoted(line)
        if line["single"] is None:
            subject = f"{where}: the value of {line['name']}"
            advice = _advice(value, known, expand)
            if advice:
                warnings.append(f"{subject} {advice}. If it is meant literally, put it in single quotes")
            if expand:
                value = _expanded(value, known, subject, room)
        room -= len(value)
        variables[line["name"]] = value
    if len(warnings) > WARNINGS_MAX:
        warnings[WARNINGS_MAX:] = [f"{path} has {len(warnings):,} such lines in all"]
    return EnvFile(variables, warnings)


def _read_text(path: Path) -> str:
    try:
        if path.exists() and not path.is_file():
            raise InvalidInput(f"{path} is not a regular file; an environment file is read again at each start")
        with path.open("rb") as file:
            return decode_text(read_limited(file, ENV_FILE_BYTES_MAX, str(path), "an environment file"))
    except OSError as error:
        raise InvalidInput(f"cannot read the environment file {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise InvalidInput(f"the environment file {path} is not UTF-8 text") from None


def _unquoted(line: re.Match[str]) -> str:
    if line["double"] is not None:
        return re.sub(r'\\([n"\\])', lambda pair: pair[1].replace("n", "\n"), line["double"])
    return line["single"] or line["bare"] or ""


def _advice(value: str, known: Mapping[str, str], expand: bool) -> str | None:
    """Describe a reference that a shell would expand, but that stays as it is."""
    if "${" in value and not expand:
        return "has a ${NAME} that is not expanded; --expand-env expands it"
    if any(name in known for name in _WITHOUT_BRACES.findall(value)):
        return "has a $NAME that is not expanded; that takes the form ${NAME} and --expand-env"
    return None


def _expanded(value: str, known: Mapping[str, str], subject: str, room: int) -> str:
    """Replace the references in a value by at most `room` characters in all."""

    def replacement(reference: re.Match[str]) -> str:
        nonlocal room
        if reference["name"] is None:
            raise InvalidInput(
                f"{subject} has a ${{ that begins neither ${{NAME}} nor ${{NAME:-default}}; "
                "if it is meant literally, put it in single quotes"
            )
        found = known.get(reference["name"])
        if not found and reference["default"] is not None:
            found = reference["default"]
        if found is None:
            raise InvalidInput(
                f"{subject} refers to a variable that is not set; set it on an earlier line, or write ${{NAME:-}}"
            )
        room -= len(found)
        if room < 0:
            raise InvalidInput(f"{subject} expands the file to more than {ENV_FILE_BYTES_MAX:,} characters")
        return found

    return _REFERENCE.sub(replacement, value)
