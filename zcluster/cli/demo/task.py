"""The demo's task. It has its own module so that workers import nothing else from the command line."""

import re
from collections import Counter
from pathlib import Path

_WORD = re.compile(r"[a-z]{3,}")


def count_words(path: str) -> dict[str, int]:
    """Count the words of at least three letters in a file, ignoring case."""
    return Counter(_WORD.findall(Path(path).read_text(encoding="utf-8", errors="replace").lower()))
