"""The stored form of a receipt.

    zcluster/gateway/receipts/HASH     MessagePack: `Receipt`. HASH covers the token and the Idempotency-Key

Earlier releases stored JSON under the same keys.
"""

from typing import Any, Final

import msgspec

PREFIX: Final = "zcluster/gateway/receipts/"
REQUEST_HASH_BYTES: Final = 8


class Refusal(msgspec.Struct):
    """The fields of a problem that a repeat gets again."""

    status: int
    code: str
    detail: str


class Receipt(msgspec.Struct, array_like=True, omit_defaults=True):
    """The decision about a request: its `answer` or its `refusal`.

    Attributes:
        request: The first bytes of the request's hash.
        answer: For a write to keys and streams, the list `[succeeded, results]`. No other answer is a list.
    """

    request: bytes
    answer: Any = None
    refusal: Refusal | None = None


class _JsonReceipt(msgspec.Struct):
    """A receipt of an earlier release, with the whole hash in hexadecimal."""

    request: str
    answer: Any = None
    refusal: Refusal | None = None


def decode(stored: bytes) -> Receipt:
    """Read a receipt of this release or an earlier one."""
    if not stored.startswith(b"{"):
        return msgspec.msgpack.decode(stored, type=Receipt)
    earlier = msgspec.json.decode(stored, type=_JsonReceipt)
    answer = earlier.answer
    if isinstance(answer, dict) and "results" in answer:
        answer = [answer["succeeded"], answer["results"]]
    return Receipt(bytes.fromhex(earlier.request)[:REQUEST_HASH_BYTES], answer, earlier.refusal)


def fill_revisions(results: list[dict[str, Any]], receipt_revision: int, *, is_shared: bool) -> None:
    """Replace the placeholders of a forecast. The receipt is its transaction's first change.

    Args:
        is_shared: All changes of a transaction have one revision, as on etcd.
    """
    for result in results:
        placeholder = result.get("revision", 0)
        if placeholder < 0 and is_shared:
            result["revision"] = receipt_revision
        elif placeholder < 0:
            result["revision"] = receipt_revision - placeholder
