"""Errors as answers, in the format of RFC 9457.

Each has an `outcome`, which tells a caller whether its request has changed anything. The messages of the client are
written for the cluster's owner, so they are replaced or stripped of paths before a caller sees them.
"""

import re
from http import HTTPStatus
from typing import Any, Final, Literal

import msgspec
from starlette.responses import Response

from zcluster import errors

MEDIA_TYPE: Final = "application/problem+json"
DETAIL_LENGTH_MAX: Final = 500
Outcome = Literal["not_applied", "unknown", "applied"]

_PATH: Final = re.compile(r"""(?<![\w/.])(?:~|\.\.?)?/[^\s'"/]+(?:/[^\s'"]*)*|\b\w+://\S+""")
_STATUSES: Final[dict[type[errors.Error], int]] = {
    errors.TooLarge: 413,
    errors.InvalidInput: 400,
    errors.WrongType: 400,
    errors.UnknownJob: 404,
    errors.UnknownService: 404,
    errors.Conflict: 409,
    errors.Compacted: 410,
    errors.Busy: 429,
    errors.NotSupported: 501,
}


class ProblemBody(msgspec.Struct, kw_only=True, omit_defaults=True):
    """An error. `code` is its name, and `outcome` says whether the request has changed anything."""

    title: str
    status: int
    code: str
    detail: str
    outcome: Outcome
    error_type: str | None = None
    first: int | None = None


class Problem(Exception):
    """An error whose text may be shown to the caller as it is."""

    def __init__(self, status: int, code: str, detail: str, outcome: Outcome = "not_applied") -> None:
        super().__init__(detail)
        self.body = ProblemBody(
            title=HTTPStatus(status).phrase, status=status, code=code, detail=_shorten(detail), outcome=outcome
        )
        self.headers: dict[str, str] = {}
        if status == 401:
            self.headers["www-authenticate"] = "Bearer"
        if status in (429, 503):
            self.headers["retry-after"] = "1"

    def response(self) -> Response:
        """Return the answer that reports this problem."""
        return Response(msgspec.json.encode(self.body), self.body.status, self.headers, MEDIA_TYPE)


def invalid(detail: str) -> Problem:
    """Return the problem of a malformed request."""
    return Problem(400, "InvalidInput", detail)


def public_text(text: Any) -> str:
    """Return the first line of a message, without paths and addresses.

    >>> public_text("No such file: '/srv/shop/model.bin', and/or 1/2\\nTraceback")
    "No such file: '<path>', and/or 1/2"
    """
    return _PATH.sub("<path>", _shorten(str(text).partition("\n")[0]))


def _shorten(text: str) -> str:
    return text[:DETAIL_LENGTH_MAX].encode(errors="replace").decode()


def problem_of(error: Exception) -> Problem | None:
    """Return the problem that reports an error, or None if the error is not an expected one."""
    if isinstance(error, Problem):
        return error
    code = type(error).__name__
    if isinstance(error, errors.Unknown | errors.Closed):
        detail = "the request may or may not have been applied; with an Idempotency-Key it is safe to repeat"
        return Problem(504, "Unknown", detail, "unknown")
    if isinstance(error, errors.NoQuorum | errors.Timeout | errors.NotRunning):
        return Problem(503, code, "the cluster did not answer in time, and nothing was changed; try again")
    for kind, status in _STATUSES.items():
        if isinstance(error, kind):
            problem = Problem(status, code, public_text(error))
            if isinstance(error, errors.Compacted) and error.end:
                problem.body.first = error.first
            return problem
    return None
