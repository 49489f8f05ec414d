"""The parts of an upload as text in their charsets, and as numbers in the forms that people type.

The gateway passes a part on as it would without a charset: a field as text if it is valid UTF-8, and all else as bytes.
Only the replica knows whether a parameter takes the text or the original bytes.
"""

import math
import re
from collections.abc import Iterator, Sequence
from decimal import Decimal
from typing import Any, Final

from zcluster.base.media_types import codec_of, decode_text
from zcluster.services.annotations import all_types
from zcluster.services.upload_paths import has_path
from zcluster.services.validation import Misfit

Part = str | bytes
RAW_BODY: Final = ""
"""The name of the argument that is no part of a form."""
CHARSET_FIELD: Final = "_charset_"
"""Names the charset of a form's fields (RFC 7578, section 4.6). A method gets it only if it can take it."""
_NUMBER: Final = re.compile(r"\s{0,99}([+-]?(?:\d{1,99}(?:\.\d{0,99})?|\.\d{1,99})(?:[eE][+-]?\d{1,3})?)\s{0,99}", re.A)


def needs_decoding(charset: str) -> bool:
    """Return whether text in a charset differs from UTF-8. An unknown name, such as `binary`, counts as none."""
    try:
        return codec_of(charset) not in ("utf_8", "ascii")
    except LookupError:
        return False


class LabelledParts(list[Part]):
    """The parts of an argument, each with a charset that `needs_decoding`, or with ""."""

    def __init__(self, parts: Sequence[Part], charsets: Sequence[str], has_file: bool) -> None:
        super().__init__(parts)
        self._charsets = charsets
        self._has_file = has_file

    def for_annotation(self, annotation: Any) -> list[Part]:
        """Return the parts as a parameter takes them. Unless it says otherwise, a field is text and a file is bytes.

        Raises:
            Misfit: The parameter takes text, and a part is not valid in its charset.
        """
        kinds = [kind for kind in all_types(annotation) if isinstance(kind, type)]
        takes_bytes = any(issubclass(kind, bytes | bytearray) for kind in kinds)
        takes_text = any(issubclass(kind, str) or kind.__name__ == "SecretStr" for kind in kinds)
        decodes_files = takes_text and not takes_bytes and not has_path(annotation)  # text could fill a path
        chosen: list[Part] = []
        for part, charset in zip(self, self._charsets, strict=True):
            is_file = self._has_file and isinstance(part, bytes)
            if not charset or (is_file and not decodes_files):
                chosen.append(part)
                continue
            original = part.encode() if isinstance(part, str) else part
            chosen.append(original if takes_bytes and not takes_text else _text(original, charset))
        return chosen


def _text(original: bytes, charset: str) -> str:
    try:
        return decode_text(original, charset)
    except UnicodeError:
        raise Misfit(f"it is not valid text in the charset {charset[:40]}") from None


def is_utf8(part: Part) -> bool:
    try:
        if isinstance(part, bytes):
            part.decode()
    except UnicodeError:
        return False
    return True


def number_readings(parts: Sequence[Part]) -> Iterator[list[int | float]]:
    """Yield the numbers for which all parts stand: first as they are written, then as integers if they are whole.

    >>> list(number_readings([".5", "08", "+3"])), list(number_readings(["1e3"])), list(number_readings(["1,5"]))
    ([[0.5, 8, 3]], [[1000.0], [1000]], [])
    """
    texts = []
    for part in parts:
        match = _NUMBER.fullmatch(part) if isinstance(part, str) else None
        if match is None or not math.isfinite(float(match[1])):
            return
        texts.append(match[1])
    written = [int(text) if text.lstrip("+-").isdigit() else float(text) for text in texts]
    yield written
    exact = [Decimal(text) for text in texts]  # a float would round 9007199254740993.0
    if float in map(type, written) and all(number == int(number) for number in exact):
        yield [int(number) for number in exact]
