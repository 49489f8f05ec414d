"""Escape users' text (keys, task names, paths, log lines) before a person reads it.

Unescaped, such text can move a terminal's cursor, forge a row of a table, or reverse the text beside it. Letters of all
scripts and emoji stay as they are, and so do the joiners that they need (U+200C, U+200D).
"""

import os
import re
import shlex
from typing import Final

_UNSAFE: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f"  # C0 and C1 controls, DEL
    r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # bidirectional controls
    r"\u2028\u2029"  # line and paragraph separators
    r"\u200b\u2060-\u2064\u206a-\u206f\ufeff\ufff9-\ufffb"  # invisible
    r"\ud800-\udfff]"  # surrogates: bytes of a path or an argument that were not UTF-8
)
_SHORT_FORMS: Final = {"\n": r"\n", "\r": r"\r", "\t": r"\t"}


def escape(text: str, keep: str = "") -> str:
    r"""Write control characters as Python does, so that the text takes one line. Escaping twice changes nothing.

    Args:
        keep: characters to leave alone, such as "\n\t" for a traceback.

    >>> print(escape("naïve\x1b[2J\nrow\u202e"))
    naïve\x1b[2J\nrow\u202e
    """

    def replacement(match: re.Match[str]) -> str:
        character = match[0]
        if character in keep:
            return character
        if character in _SHORT_FORMS:
            return _SHORT_FORMS[character]
        code = ord(character)
        if code < 0x100:
            return f"\\x{code:02x}"
        return f"\\u{code:04x}"

    if text.isprintable():
        return text
    return _UNSAFE.sub(replacement, text)


def shell_line(*words: str) -> str:
    """Join words for a shell. Inside plain quotes, the escape of a control character would make another word."""
    return " ".join(
        shlex.quote(word)
        if escape(word) == word
        else "$'" + "".join(f"\\{byte:03o}" for byte in os.fsencode(word)) + "'"
        for word in words
    )


def escape_lines(text: str) -> str:
    """Escape text of several lines, such as a traceback. Newlines and tabs stay as they are."""
    return escape(text, keep="\n\t")


def escape_json(document: str) -> str:
    r"""Escape the controls that JSON allows inside strings. The document decodes to the same value as before.

    >>> print(escape_json('{"key": "é\x9b"}'))
    {"key": "é\u009b"}
    """
    if document.isprintable():
        return document
    return _UNSAFE.sub(_json_replacement, document)


def _json_replacement(match: re.Match[str]) -> str:
    character = match[0]
    if character in _SHORT_FORMS:
        return character  # valid JSON has these only as white space between values
    return f"\\u{ord(character):04x}"
