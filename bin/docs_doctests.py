"""For `bin/docs`: adjust what the Python reference shows of the source.

Docstring examples (`>>> ...`) are rendered as code, which Markdown would take for quotations. The members that a class
lists in `_INTERNAL` are left out; see `zcluster.base.internals`.
"""

from __future__ import annotations

import ast
import re
from typing import Any

import griffe

EXAMPLE = re.compile(r"^( *)>>> .*(?:\n\1\S.*)*", re.MULTILINE)
FLAGS = re.compile(r" *# doctest: \+\w+")


class Doctests(griffe.Extension):
    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring is not None:
            obj.docstring.value = fence(obj.docstring.value)


class Internals(griffe.Extension):
    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        if "_INTERNAL" in cls.members:
            for name in ast.literal_eval(str(cls.members["_INTERNAL"].value)):
                cls.del_member(name)


def fence(text: str) -> str:
    return EXAMPLE.sub(lambda match: f"{match[1]}```pycon\n{FLAGS.sub('', match[0])}\n{match[1]}```", text)
