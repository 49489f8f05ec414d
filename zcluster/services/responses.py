"""How a service's method chooses its answer over HTTP. The names and arguments are those of Starlette and FastAPI."""

from __future__ import annotations

import copyreg
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from zcluster.errors import Error, InvalidInput, WrongType

WITHOUT_BODY: Final = frozenset({204, 205, 304})
HEADERS_LENGTH_MAX: Final = 8_000
_TOKEN: Final = r"[!#$%&'*+.^_`|~0-9A-Za-z-]+"
_HEADER_NAME: Final = re.compile(_TOKEN)
_HEADER_VALUE: Final = re.compile(r"[\t -~]*")
_MEDIA_TYPE: Final = re.compile(rf"{_TOKEN}/{_TOKEN}(?:[\t ]*;[\t -~]*)?")
_RESERVED_HEADERS: Final = frozenset(
    {"connection", "content-length", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"}
    | {"cache-control", "content-type", "date", "server", "x-content-type-options"}
)
"""Those that frame the answer, and those that the gateway or its server sends."""


@dataclass(frozen=True)
class Response:
    """The result of a service's method, with its status, headers and media type. A Python caller gets this record.

    A generator may yield one as its first item. Its further items then continue the body.

    Attributes:
        content: the body. Bytes and text are sent as they are, None as no body, and any other value as JSON.
        status_code: from 200 to 599.
        headers: further headers, in ASCII.
        media_type: the Content-Type. The default is application/octet-stream, text/plain or application/json.

    Raises:
        InvalidInput: The status, a header or the media type is not valid, or the status allows no content.
        WrongType: The status is no int, or a header or the media type is no str.
    """

    content: Any = None
    status_code: int = 200
    headers: Mapping[str, str] | None = None
    media_type: str | None = None

    def __post_init__(self) -> None:
        checked_status(self.status_code, 200)
        checked_headers(self.headers)
        has_content = self.content is not None and not (isinstance(self.content, str | bytes) and not self.content)
        if has_content and self.status_code in WITHOUT_BODY:
            raise InvalidInput(f"an answer with the status {self.status_code} has no body; leave out the content")
        if self.media_type is not None and not _MEDIA_TYPE.fullmatch(_checked_text("media_type", self.media_type)):
            raise InvalidInput(f"media_type must be a type such as 'image/png', not {self.media_type!r:.100}")


class HTTPException(Error):
    """Raised by a service's method to answer with an error's status. A Python caller gets this exception.

    With a status below 500, the method refuses the call. That is neither logged nor counted as an error.

    Args:
        status_code: from 400 to 599.
        detail: the reason, which the caller sees.
        headers: further headers, in ASCII.

    Raises:
        InvalidInput: The status or a header is not valid.
        WrongType: The status is no int, or the detail or a header is no str.
    """

    exit_code = 10

    def __init__(self, status_code: int, detail: str = "", headers: Mapping[str, str] | None = None) -> None:
        self.status_code = checked_status(status_code, 400)
        self.detail = _checked_text("detail", detail)
        self.headers = checked_headers(headers)
        super().__init__(f"{self.status_code}: {self.detail}".removesuffix(": "))

    def __reduce__(self) -> tuple[Any, ...]:
        """Avoid the constructor, whose parameters a subclass may have changed."""
        return copyreg.__newobj__, (type(self), *self.args), vars(self)  # type: ignore[attr-defined]


def is_refusal(error: BaseException) -> bool:
    """Return whether a method has raised this error to refuse its call."""
    return isinstance(error, HTTPException) and getattr(error, "status_code", 500) < 500


def checked_status(status_code: object, lowest: int) -> int:
    if not isinstance(status_code, int):
        raise WrongType(f"status_code must be an int, not {type(status_code).__name__}")
    if not lowest <= status_code <= 599:
        raise InvalidInput(f"status_code must be from {lowest} to 599, not {status_code}")
    return int(status_code)


def checked_headers(headers: object) -> dict[str, str]:
    """Return headers with their names in lower case. No message quotes a value, which may come from a caller."""
    if headers is None:
        return {}
    if not isinstance(headers, Mapping):
        raise WrongType(f"headers must be a dict, not {type(headers).__name__}")
    checked = {}
    for name, value in headers.items():
        if not _HEADER_NAME.fullmatch(_checked_text("the name of a header", name)):
            raise InvalidInput(f"{name!r:.100} is not the name of a header; use letters, digits and hyphens")
        if name.lower() in _RESERVED_HEADERS:
            raise InvalidInput(f"only the gateway sets the header {name}; leave it out. For the type, pass media_type")
        if not _HEADER_VALUE.fullmatch(_checked_text(f"the header {name}", value)):
            raise InvalidInput(f"the header {name} may have only printable ASCII; encode it with urllib.parse.quote")
        checked[name.lower()] = value.strip()
    if sum(map(len, [*checked, *checked.values()])) > HEADERS_LENGTH_MAX:
        raise InvalidInput(f"the headers may have at most {HEADERS_LENGTH_MAX:,} characters; put long text in the body")
    return checked


def _checked_text(what: str, text: object) -> str:
    if not isinstance(text, str):
        raise WrongType(f"{what} must be a str, not {type(text).__name__}")
    return str.__str__(text)  # a subclass, such as an enum, could not be unpickled in the gateway
