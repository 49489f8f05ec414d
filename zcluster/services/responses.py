"""How a service's method chooses its answer over HTTP. The names and arguments are those of Starlette and FastAPI."""

import copyreg
import io
import os
import re
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from zcluster.base.media_types import parse_content_type
from zcluster.errors import Error, InvalidInput, WrongType
from zcluster.services.results import jsonable

WITHOUT_BODY: Final = frozenset({204, 205, 304})
HEADERS_LENGTH_MAX: Final = 8_000
_TOKEN: Final = r"[!#$%&'*+.^_`|~0-9A-Za-z-]+"
_HEADER_NAME: Final = re.compile(_TOKEN)
_HEADER_VALUE: Final = re.compile(r"[\t -~]*")
_MEDIA_TYPE: Final = re.compile(rf"{_TOKEN}/{_TOKEN}(?:[\t ]*;[\t -~]*)?")
_JSON_TYPE: Final = re.compile(r".*[/+](?:x-)?(?:json|ndjson|jsonl|jsonlines)")
_RESERVED_HEADERS: Final = frozenset(
    {"connection", "content-length", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"}
    | {"date", "server", "x-content-type-options"}
)
"""Those that frame the answer, and those that the gateway or its server sends."""


class InvalidAnswer(InvalidInput):
    """A method has chosen a status, a header or a media type that is not valid."""


class WrongAnswerType(WrongType):
    """A method has made a `Response` or an `HTTPException` from a value of the wrong type."""


@dataclass(frozen=True)
class Response:
    """The result of a service's method, with its status, headers and media type. A Python caller gets this record.

    The gateway sends the content without `result` around it, and ignores `Accept`. A value that is sent as JSON needs
    the media type of JSON, NDJSON or JSON Lines. The statuses 204, 205 and 304 take no content.

    Headers are printable ASCII, up to 8,000 characters in all. `Cache-Control` replaces the gateway's `no-store`. A
    line break is an error, and so is a header such as `Content-Length`. An invalid value here or in an `HTTPException`
    makes the gateway answer with 500.

    A generator may yield a `Response` as its first item, within the time that the head waits for it (see
    `HTTPException`). It then sends no events, and its further items continue the body. Bytes and text are sent as they
    are. Under a JSON media type, other values become lines of JSON. Under other types, None adds nothing. After an
    error, the connection breaks off.

    Attributes:
        content: the body. Bytes and text are sent as they are, and None as no body. Any other value is sent as JSON,
            which the media type must allow.
        status_code: from 200 to 599.
        headers: further headers, in ASCII. A Content-Type among them replaces `media_type`.
        media_type: the Content-Type. The default is application/octet-stream, text/plain or application/json.

    Raises:
        InvalidInput: The status, a header or the media type is not valid, or the status allows no content.
        WrongType: The status is no int, a header or the media type is no str, or the content does not fit the type.
    """

    content: Any = None
    status_code: int = 200
    headers: Mapping[str, str] | None = None
    media_type: str | None = None

    def __post_init__(self) -> None:
        checked_status(self.status_code, 200)
        headers = checked_headers(self.headers)
        has_content = self.content is not None and not (isinstance(self.content, str | bytes) and not self.content)
        if has_content and self.status_code in WITHOUT_BODY:
            raise InvalidAnswer(f"an answer with the status {self.status_code} has no body; leave out the content")
        if self.media_type is not None:
            _check_media_type("media_type", self.media_type)
        check_content(self.content, headers.get("content-type", self.media_type))


class HTTPException(Error):
    """Raised by a service's method to answer with an error's status. A Python caller gets this exception.

    With a status below 500, the method refuses the call. That is neither logged nor counted as an error.

    The gateway sends a problem with the code `Refused`, or from 500 on `ServiceFailed`, and the first 500 characters of
    the detail. A detail that is no text is also there in full, as `data`.

    The answer's head waits one second for a generator's first item, or without limit with `?collect=true`. This
    exception sets the status only in that time. Later it is the event `error`, like any other exception of a generator.
    For a slower check, use a plain method that checks and then returns the generator.

    Args:
        status_code: from 400 to 599.
        detail: the reason, which the caller sees: a text, or any value that has a form in JSON.
        headers: further headers, in ASCII.

    Raises:
        InvalidInput: The status or a header is not valid.
        WrongType: The status is no int, a header is no str, or the detail has no form in JSON.
    """

    exit_code = 10

    def __init__(self, status_code: int, detail: Any = "", headers: Mapping[str, str] | None = None) -> None:
        self.status_code = checked_status(status_code, 400)
        self.detail = "" if detail is None else detail
        self.headers = checked_headers(headers)
        super().__init__(f"{self.status_code}: {detail_text(self.detail)}".removesuffix(": "))

    def __reduce__(self) -> tuple[Any, ...]:
        """Avoid the constructor, whose parameters a subclass may have changed."""
        return copyreg.__newobj__, (type(self), *self.args), vars(self)  # type: ignore[attr-defined]


def is_refusal(error: BaseException) -> bool:
    """Return whether a method has raised this error to refuse its call."""
    return isinstance(error, HTTPException) and getattr(error, "status_code", 500) < 500


def is_faulty_answer(error: BaseException) -> bool:
    """Return whether a `Response` or an `HTTPException` has refused its arguments, which is not the caller's fault."""
    return isinstance(error, InvalidAnswer | WrongAnswerType)


def detail_text(detail: object) -> str:
    """Return the detail of an `HTTPException` as text. Any other value becomes JSON."""
    if detail is None or isinstance(detail, str):
        return str.__str__(detail or "")
    try:
        return msgspec.json.encode(jsonable(detail)).decode()
    except Exception as error:  # also from the value's own serializers
        raise WrongAnswerType(
            f"detail must be a str or have a form in JSON; convert the {type(detail).__name__}"
        ) from error


def is_json_type(media_type: str) -> bool:
    return _JSON_TYPE.fullmatch(parse_content_type(media_type).media_type) is not None


def check_content(content: object, media_type: str | None) -> None:
    """Raise WrongType if content would be sent as JSON under a media type that is not JSON."""
    if content is None or isinstance(content, str | bytes | bytearray | memoryview):
        return
    if not media_type or is_json_type(media_type):
        return
    if isinstance(content, io.BytesIO | io.StringIO):
        advice = "pass its .getvalue()"
    elif isinstance(content, os.PathLike | io.IOBase):
        advice = "read the file, and pass its content"
    elif isinstance(content, Iterator | AsyncIterator):
        advice = "to stream, yield the Response first, and then the items"
    else:
        advice = "encode it, or choose the media type application/json"
    raise WrongAnswerType(
        f"content of the type {media_type} must be bytes or str, not {type(content).__name__}; {advice}"
    )


def checked_status(status_code: object, lowest: int) -> int:
    if not isinstance(status_code, int):
        raise WrongAnswerType(f"status_code must be an int, not {type(status_code).__name__}")
    if not lowest <= status_code <= 599:
        raise InvalidAnswer(f"status_code must be from {lowest} to 599, not {status_code}")
    return int(status_code)


def checked_headers(headers: object) -> dict[str, str]:
    """Return headers with their names in lower case. No message quotes a value, which may come from a caller."""
    if headers is None:
        return {}
    if not isinstance(headers, Mapping):
        raise WrongAnswerType(f"headers must be a dict, not {type(headers).__name__}")
    checked = {}
    for name, value in headers.items():
        if not _HEADER_NAME.fullmatch(_checked_text("the name of a header", name)):
            raise InvalidAnswer(f"{name!r:.100} is not the name of a header; use letters, digits and hyphens")
        if name.lower() in _RESERVED_HEADERS:
            raise InvalidAnswer(f"only the gateway sets the header {name}; leave it out")
        if not _HEADER_VALUE.fullmatch(_checked_text(f"the header {name}", value)):
            raise InvalidAnswer(f"the header {name} may have only printable ASCII; encode it with urllib.parse.quote")
        checked[name.lower()] = value.strip()
    if "content-type" in checked:
        _check_media_type("the header Content-Type", checked["content-type"])
    if sum(map(len, [*checked, *checked.values()])) > HEADERS_LENGTH_MAX:
        raise InvalidAnswer(
            f"the headers may have at most {HEADERS_LENGTH_MAX:,} characters; put long text in the body"
        )
    return checked


def _check_media_type(what: str, media_type: object) -> None:
    if not _MEDIA_TYPE.fullmatch(_checked_text(what, media_type)):
        raise InvalidAnswer(f"{what} must be a media type, such as 'image/png'")


def _checked_text(what: str, text: object) -> str:
    if not isinstance(text, str):
        raise WrongAnswerType(f"{what} must be a str, not {type(text).__name__}")
    return str.__str__(text)  # a subclass, such as an enum, could not be unpickled in the gateway
