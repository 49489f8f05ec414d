"""The headers `Content-Type` and `Accept` (RFC 9110, sections 8.3 and 12.5.1), and text in a charset. Pure."""

import encodings
import re
from collections.abc import Sequence
from contextlib import suppress
from encodings.aliases import aliases
from typing import Final, NamedTuple

_QUOTED: Final = r'"(?:[^"\\]|\\.?)*+"?'
_ELEMENT: Final = re.compile(rf'(?:[^,"]|{_QUOTED})++')
_PARAMETER: Final = re.compile(rf";[ \t]*+([^;= \t]++)[ \t]*+=[ \t]*+({_QUOTED}|[^;]*+)")
_WEIGHT: Final = re.compile(r"[0-9]++\.?[0-9]*+|\.[0-9]+")
_CHARSETS: Final = frozenset(name for name in {*aliases.values(), "cp874", "koi8_u"} if not name.endswith("_codec")) - {
    "rot_13",
    "utf_7",
    "mbcs",
}
"""Python has further codecs that are no charsets. It also remembers each unknown name that it is asked for."""
_DEFAULT_LABELS: Final = frozenset({"latin_1", "cp1252", "ascii"})


class ContentType(NamedTuple):
    """A media type and its charset, both in lower case. Each is empty if the header lacks it."""

    media_type: str
    charset: str


class Acceptance(NamedTuple):
    """How much a caller wants a media type. The greater of two is preferred.

    Attributes:
        weight: From 0, which refuses the type, to 1.
        precision: 2 if the header names the type, 1 for `text/*`, and otherwise 0.
    """

    weight: float
    precision: int


def parse_content_type(header: str | None) -> ContentType:
    """Return the media type and the charset of a Content-Type.

    >>> parse_content_type('Text/Plain; note="a;charset=b"; Charset="ISO-8859-1"')
    ContentType(media_type='text/plain', charset='iso-8859-1')
    """
    media_type, parameters = _split(header or "")
    return ContentType(media_type, parameters.get("charset", "").lower())


def acceptance(accept: str | None, media_type: str) -> Acceptance:
    """Return how much an Accept header wants a media type. Its most precise range decides, and no header takes all.

    >>> acceptance("text/*;q=0.5, */*", "text/csv")
    Acceptance(weight=0.5, precision=1)
    """
    media_type = parse_content_type(media_type).media_type
    precisions = {"*/*": 0, "*": 0, media_type.partition("/")[0] + "/*": 1, media_type: 2}
    matches = [Acceptance(0.0, 0)]
    for element in _ELEMENT.findall(accept or "*/*"):
        media_range, parameters = _split(element)
        if media_range in precisions:
            text = parameters.get("q", "")
            weight = min(float(text), 1.0) if _WEIGHT.fullmatch(text) else 1.0
            matches.append(Acceptance(weight, precisions[media_range]))
    return max(matches, key=lambda match: (match.precision, match.weight))


def preferred(accept: str | None, offers: Sequence[str]) -> str | None:
    """Return the offer that an Accept header wants most, or None if it wants none. The earlier offer wins a tie.

    >>> preferred("image/png, */*", ["application/json", "image/png"])
    'image/png'
    """
    best = max(offers, key=lambda offer: acceptance(accept, offer))
    return best if acceptance(accept, best).weight else None


def codec_of(charset: str) -> str:
    """Return Python's name of a charset. An empty one stands for UTF-8.

    Raises:
        LookupError: The charset is unknown.
    """
    name = encodings.normalize_encoding(charset.lower() or "utf-8").replace("windows_874", "cp874")
    name = aliases.get(name, name)
    if name not in _CHARSETS:
        raise LookupError(f"the charset {charset[:40]!r} is unknown; send UTF-8")
    return name


def decode_text(data: bytes, charset: str) -> str:
    """Return the text that bytes stand for in a charset, without a byte order mark.

    Many clients label any text ISO-8859-1, windows-1252 or US-ASCII. Under those labels, valid UTF-8 is read as UTF-8.

    Raises:
        LookupError: The charset is unknown.
        UnicodeError: The bytes are not valid in the charset.
    """
    codec = codec_of(charset)
    if codec in _DEFAULT_LABELS:
        with suppress(UnicodeDecodeError):
            return data.decode("utf-8-sig")
    return data.decode(codec).removeprefix("\ufeff")


def _split(element: str) -> tuple[str, dict[str, str]]:
    """Return the media type of a header's element, and its parameters without their quotes."""
    parameters: dict[str, str] = {}
    for name, value in _PARAMETER.findall(element):
        if value.startswith('"'):
            value = re.sub(r"\\(.)", r"\1", value[1:].removesuffix('"'))
        parameters.setdefault(name.lower(), value.strip())
    return element.partition(";")[0].strip().lower(), parameters
