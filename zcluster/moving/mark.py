"""The key in etcd that says which backup is being restored, and how far that has come. Its value is JSON.

It is written before all other data, and stays. Each transaction of a restore compares and replaces it, so a late or
repeated transaction changes nothing.
"""

from typing import Final

import msgspec

from zcluster.errors import Conflict
from zcluster.system.shared_data import RESTORE_KEY

KEY: Final = RESTORE_KEY


class Mark(msgspec.Struct, frozen=True):
    """The state of a restore.

    Attributes:
        backup: The digest in the backup's manifest.
        began_s: The time of day of the first attempt. No ttl has started earlier.
        keys: The number of keys that have been written, in their order.
        is_finished: All data is copied and verified, and the streams have their retention.
    """

    backup: str
    began_s: int
    keys: int = 0
    is_finished: bool = False


def decode(value: bytes | None) -> Mark | None:
    """Return the mark in the key's value, or None if there is none."""
    try:
        return msgspec.json.decode(value or b"", type=Mark)
    except msgspec.DecodeError:
        return None


def require_whole(value: bytes | None) -> None:
    """Raise Conflict if the key's value says that a restore has not finished."""
    mark = decode(value)
    if mark is not None and not mark.is_finished:
        raise Conflict(
            "a restore into this etcd has not finished, so a part of its data may be missing. Wait for that `restore` "
            "command, or run it again"
        )


def changed(difference: str) -> Conflict:
    """Return the error for a target that does not hold what the restore has copied."""
    return Conflict(
        f"the target has been used since this backup was copied there: {difference}. A restore never overwrites data; "
        "to start over, use an empty etcd and NATS"
    )
