"""Tell from an error of obstore why a request to S3 failed, whether to repeat it, and what the user can do.

obstore's text can quote a key or a token, so only the parts that match a pattern here are ever shown.
"""

import re
from typing import Final, NamedTuple

_REASONS: Final = (
    r"<Code>(\w+)</Code>",
    r"status code: (\d+[A-Za-z ]*)",
    r'\bmessage: "([\w ]+)"',
    r"(TimedOut|dns error|InvalidCertificate|InvalidContentType|BareRedirect|IncompleteMessage|InvalidPath|Missing\w+)",
)
_ADVICE: Final = {
    r"AccessDenied|AllAccessDisabled|40[13] .*": (
        "the request was denied; the credentials need the rights to get, put, list and delete there"
    ),
    "InvalidAccessKeyId": "the server does not know the key; check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL",
    "SignatureDoesNotMatch": "the secret does not belong to the key; check AWS_SECRET_ACCESS_KEY",
    "ExpiredToken|TokenRefreshRequired|InvalidToken": (
        "the session token has expired or is invalid; renew AWS_SESSION_TOKEN and its keys"
    ),
    "RequestTimeTooSkewed": "this machine's clock differs too much from the server's; set the clock",
    "NoSuchBucket": "the bucket does not exist; create it, or check its name and AWS_ENDPOINT_URL",
    "BareRedirect|AuthorizationHeaderMalformed|IllegalLocationConstraintException|InvalidRegion|30[17] .*": (
        "the bucket is in another region; correct AWS_REGION. A cluster then needs `config set archive` again"
    ),
    "InvalidObjectState": (
        "the object is in Glacier or another cold storage class; restore the archive's objects in S3 first, and "
        "exempt them from the lifecycle rule"
    ),
    "InvalidCertificate": (
        "the server's certificate has expired, is for another name, or is from an unknown authority; for a private "
        "authority, set AWS_CA_BUNDLE to its PEM file"
    ),
    "InvalidContentType": "the server does not speak TLS; check the scheme and the port in AWS_ENDPOINT_URL",
    "NotImplemented": "the server must support If-None-Match on a put",
    "InvalidPath": (
        "another object there has `//`, `..` or a control character in its name, so the folder cannot be listed; "
        "rename that object"
    ),
    r"SlowDown|TooManyRequests|429 .*": "the server is overloaded; try again later",
    r"\w*(Quota|StorageFull)\w*|507 .*": "the bucket is full; free some space, or raise its quota",
}
"""A pattern of reasons -> the cause and its remedy."""
_TRANSIENT_STATUSES: Final = (408, 409, 429, 500, 502, 503, 504)
_TRANSIENT_REASONS: Final = ("RequestTimeout", "SlowDown", "InternalError")
"""S3 also sends these with the status 400 or 200."""


class Failure(NamedTuple):
    """A failed request.

    Attributes:
        status: of the HTTP answer, or 0 if there was none.
        reason: S3's code of the error, or a few words.
        is_transient: the same request may succeed later.
        wants_checksum: the server may have refused an upload for lack of a checksum, as it does with Object Lock.
    """

    status: int
    reason: str
    is_transient: bool
    wants_checksum: bool

    @classmethod
    def of(cls, error: Exception) -> Failure:
        text = str(error)
        status = int(found[1]) if (found := re.search(r"status code: (\d+)", text)) else 0
        reasons = (found[1] for pattern in _REASONS if (found := re.search(pattern, text)))
        reason = next(reasons, f"the request failed ({type(error).__name__})")
        is_cut_off = not status and "HttpError" in text and reason not in ("InvalidCertificate", "InvalidContentType")
        return cls(
            status=status,
            reason=reason,
            is_transient=is_cut_off or status in _TRANSIENT_STATUSES or reason in _TRANSIENT_REASONS,
            wants_checksum=status == 400 and bool(re.search("(?i)content-?md5|checksum|object ?lock", text)),
        )

    @property
    def advice(self) -> str:
        for pattern, advice in _ADVICE.items():
            if re.fullmatch(pattern, self.reason):
                return advice
        if self.wants_checksum:
            return "the server refuses the upload's checksum; check AWS_CHECKSUM_ALGORITHM and the bucket's Object Lock"
        if self.is_transient and self.status:
            return "the server could not complete the request; try again later"
        if self.is_transient:
            return "the server does not answer; check that it runs, the network and AWS_ENDPOINT_URL"
        return "check the bucket, the credentials, AWS_REGION and AWS_ENDPOINT_URL"
