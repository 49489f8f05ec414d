"""For `bin/docs`: render docstring examples (`>>> ...`) as code, which Markdown would take for quotations."""

from __future__ import annotations

import re
from typing import Any

import griffe

EXAMPLE = re.compile(r"^( *)>>> .*(?:\n\1\S.*)*", re.MULTILINE)
FLAGS = re.compile(r" *# doctest: \+\w+")


class Doctests(griffe.Extension):
    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring is not None:
            obj.docstring.value = fence(obj.docstring.value)


def fence(text: str) -> str:
    return EXAMPLE.sub(lambda match: f"{match[1]}```pycon\n{FLAGS.sub('', match[0])}\n{match[1]}```", text)
