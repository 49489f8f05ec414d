"""The inputs of a streaming job, with Hadoop's patterns (its class GlobPattern).

They add three things to those of `find_files`: commas between paths, `{a,b}`, and a backslash that makes the next
character ordinary.
"""

import glob
import os
import re
from collections.abc import Iterator
from itertools import islice
from typing import Final

from zcluster.errors import InvalidInput, TooLarge
from zcluster.mapreduce.input_files import HIDDEN, find_files, local_path

BRACES_MAX: Final = 100
ALTERNATIVES_MAX: Final = 10_000

_TOKEN: Final = re.compile(r"\\.|\[[!^]?+\]?+(?:\\.|[^\]\\/]){0,255}+\]|.", re.DOTALL)
"""An escaped character, a set in brackets, or any other character."""


def find_inputs(argument: str) -> list[str]:
    """Return the files of one --input. The name of an existing file is not a pattern.

    Raises:
        InvalidInput: A pattern matches no file, is not a local path, or has a backslash in brackets.
    """
    if os.path.lexists(argument):
        return find_files(argument)
    return [path for tokens in _split_at_commas(_TOKEN.findall(argument)) for path in _find(tokens)]


def _find(tokens: list[str]) -> list[str]:
    """Return the files of one pattern. Of the alternatives in braces, one that matches is enough."""
    pattern = local_path("".join(tokens))
    alternatives = [pattern]
    if not os.path.lexists(pattern):
        expanded = list(islice(_expand_braces(_TOKEN.findall(pattern)), ALTERNATIVES_MAX + 1))
        if len(expanded) > ALTERNATIVES_MAX:
            raise TooLarge(f"a pattern's braces may give at most {ALTERNATIVES_MAX:,} alternatives; use a wildcard")
        alternatives = ["".join(map(_unescape, each)) for each in expanded]
    required = len(alternatives) == 1
    paths = [path for each in alternatives for path in find_files(each, hidden=HIDDEN, required=required)]
    if not paths:
        raise InvalidInput(f"no file matches {pattern}")
    return list(dict.fromkeys(paths))


def _split_at_commas(tokens: list[str]) -> list[list[str]]:
    """Split at the commas outside braces."""
    parts: list[list[str]] = [[]]
    depth = 0
    for token in tokens:
        depth = max(0, depth + (token == "{") - (token == "}"))
        if token == "," and not depth:
            parts.append([])
        else:
            parts[-1].append(token)
    return parts


def _expand_braces(tokens: list[str]) -> Iterator[list[str]]:
    if tokens.count("{") > BRACES_MAX:
        raise TooLarge(f"a pattern has at most {BRACES_MAX} pairs of braces; use a wildcard")
    opening = None
    for position, token in enumerate(tokens):
        if token == "{":
            opening = position
        elif token == "}" and opening is not None:
            for alternative in _split_at_commas(tokens[opening + 1 : position]):
                yield from _expand_braces(tokens[:opening] + alternative + tokens[position + 1 :])
            return
    yield tokens


def _unescape(token: str) -> str:
    if token.startswith("[") and "\\" in token:
        raise InvalidInput(f"a backslash is not supported in the brackets {token}; write the alternatives as {{a,b}}")
    return glob.escape(token[1]) if len(token) == 2 and token[0] == "\\" else token
