"""Read a file of `NAME=value` lines. Messages name a line but never quote its value, which may be a secret."""

import os
import re
from collections import ChainMap
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from zcluster.errors import InvalidInput
from zcluster.system.inputs import decode, read_limited

WARNINGS_MAX: Final = 10
ENV_FILE_BYTES_MAX: Final = 1 << 20
_ENV_LINE: Final = re.compile(
    r"""[ \t]*+
    (?: (?:export[ \t]++)? (?P<name>[A-Za-z_]\w*+) [ \t]*+ = [ \t]*+
        (?: '(?P<single>(?:[^']*+(?<=\\)')* [^']*+)'
          | "(?P<double>(?:[^"\\]|\\(?s:.))*+)"
          | (?P<bare>(?!['"]|(?<=[ \t])\#) \S++ (?:[ \t]++ [^\s\#]\S*+)*+)
        )?
    )?
    [ \t]*+ (?:\#[^\n]*+)? (?:\n|\Z)""",
    re.VERBOSE | re.ASCII,
)
"""One assignment, comment or empty line. A quoted value may span lines; in a bare one, ` #` begins a comment.

A backslash and an apostrophe end a value in single quotes only if no later apostrophe can end it.
"""
_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$"}
_SPECIAL: Final = re.compile(
    r"""\\(?P<escaped>[nrt"\\$])
    | \$\{ (?: (?P<name>[A-Za-z_]\w*+) (?::-(?P<default>[^{}]*+))? \} )?""",
    re.VERBOSE | re.ASCII,
)
"""An escape, `${NAME}` or `${NAME:-default}`. Any other `${` matches without a name."""
_WITHOUT_BRACES: Final = re.compile(r"(?<![\\$])\$([A-Za-z_]\w*+)", re.ASCII)
_IF_LITERAL: Final = "if it is meant literally, put the value in single quotes"


class EnvFile(NamedTuple):
    """The content of an environment file. `warnings` name lines that a shell or python-dotenv reads otherwise."""

    variables: dict[str, str]
    warnings: list[str]


def read_env_file(path: Path, *, expand: bool, prefix: str = "") -> EnvFile:
    """Read an environment file.

    Args:
        expand: outside single quotes, replace `${NAME}` by its value on an earlier line, or else in this process.
        prefix: the reader needs only the variables that begin so. Others are left out if they cannot be expanded.

    Raises:
        InvalidInput: The file is unreadable, not a regular file, too long or not UTF-8, a line is malformed, or a
            reference cannot be expanded.
    """
    text = _read_text(path)
    variables: dict[str, str] = {}
    known = ChainMap(variables, os.environ)
    warnings: list[str] = []
    position = 0
    number = 1
    room = ENV_FILE_BYTES_MAX
    while position < len(text):
        line = _ENV_LINE.match(text, position)
        where = f"{path}, line {number}"
        if line is None:
            raise InvalidInput(
                f"{where}: expected NAME=value, NAME='value' or NAME=\"value\". A name has only letters, digits and _. "
                "Inside double quotes, a quote or a backslash needs a backslash before it"
            )
        position = line.end()
        number += line[0].count("\n")
        name = line["name"]
        if not name:
            continue
        subject = f"{where}: the value of {name}"
        if len(warnings) < WARNINGS_MAX and (difference := _difference_from_other_readers(line, known)):
            warnings.append(f"{subject} {difference}")
        try:
            variables[name] = _value(line, known if expand else None, subject, room)
        except InvalidInput:
            if name.startswith(prefix):
                raise
        room -= len(variables.get(name, ""))
    return EnvFile(variables, warnings)


def _read_text(path: Path) -> str:
    try:
        if path.exists() and not path.is_file():
            raise InvalidInput(f"{path} is not a regular file; an environment file is read again at each start")
        with path.open("rb") as file:
            return decode(read_limited(file, ENV_FILE_BYTES_MAX, str(path), "an environment file"), str(path))
    except OSError as error:
        raise InvalidInput(f"cannot read the environment file {path}: {error.strerror}") from None


def _difference_from_other_readers(line: re.Match[str], known: Mapping[str, str]) -> str:
    if any(name in known for name in _WITHOUT_BRACES.findall(line["double"] or line["bare"] or "")):
        return f"has a $NAME, which stays as it is; write ${{NAME}}, or, {_IF_LITERAL}"
    if "\\\\" in (line["single"] or ""):
        return "keeps both backslashes of a pair, unlike in python-dotenv; double quotes mean the same to both"
    return ""


def _value(line: re.Match[str], known: Mapping[str, str] | None, subject: str, room: int) -> str:
    """Decode a value's escapes. With `known`, also replace its references, by at most `room` characters in all."""
    if line["single"] is not None:
        return line["single"].replace("\\'", "'")

    def replacement(special: re.Match[str]) -> str:
        nonlocal room
        if special["escaped"]:
            return _ESCAPES[special["escaped"]] if line["double"] else special[0]
        if known is None:
            return "$" + _SPECIAL.sub(replacement, special[0][1:])
        if special["name"] is None:
            raise InvalidInput(
                f"{subject} has a ${{ that begins neither ${{NAME}} nor ${{NAME:-default}}; {_IF_LITERAL}"
            )
        found = known.get(special["name"])
        if not found and special["default"] is not None:
            found = _SPECIAL.sub(replacement, special["default"])
        if found is None:
            shown = special["name"] if special["name"].isupper() else "a variable"  # or else it may be a password's
            raise InvalidInput(
                f"{subject} refers to {shown}, which is not set; set it on an earlier line, write ${{NAME:-}}, "
                f"or, {_IF_LITERAL}"
            )
        room -= len(found)
        if room < 0:
            raise InvalidInput(f"{subject} expands the file to more than {ENV_FILE_BYTES_MAX:,} characters")
        return found

    return _SPECIAL.sub(replacement, line["double"] or line["bare"] or "")
