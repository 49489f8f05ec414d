"""The addresses of the PostgreSQL, or the etcd and the NATS, that hold a cluster's data after `up --kv`.

`cluster.json` says whether the data is shared, by a format that earlier releases refuse to open. The addresses hold
passwords, so they are in `keys/shared-data.json`, which only those who may connect can read, and no backup includes.
A cluster whose addresses are lost therefore fails, instead of going back to the data of its own nodes.
"""

from contextlib import suppress
from typing import Final

import msgspec

from zcluster import config
from zcluster.base.text.addresses import POSTGRES_PREFIXES, STORE_PREFIXES, hide_secrets
from zcluster.config import ClusterSpec
from zcluster.errors import InvalidInput, NoPermission
from zcluster.host.guest.unfaked import read_bytes

FILE: Final = "keys/shared-data.json"
RESTORE_KEY: Final = "zcluster/restore"
"""The key in a shared store that a restore writes first and last; see `zcluster.moving.mark`."""


class Addresses(msgspec.Struct, frozen=True):
    """Where a cluster's data is. `streams` is empty if the store holds them, or if there are none."""

    kv: str
    streams: str

    @property
    def has_streams(self) -> bool:
        return bool(self.streams) or self.kv.startswith(POSTGRES_PREFIXES)

    def __repr__(self) -> str:
        return " and ".join(hide_secrets(address) for address in (self.kv, self.streams) if address) or "its own nodes"


OWN_DATA: Final = Addresses("", "")
"""Stands for the data of the cluster's own nodes."""


def read_addresses(spec: ClusterSpec) -> Addresses:
    """Return where a cluster's data is.

    Raises:
        InvalidInput: The data is shared, and the file of addresses is missing or damaged.
        NoPermission: This user may not read that file.
    """
    if not spec.shares_data:
        return OWN_DATA
    path = spec.path / FILE
    subject = f"cluster {spec.name!r} keeps its data on a server, but the address in {path}"
    problem = "is damaged"
    try:
        addresses = msgspec.json.decode(read_bytes(path), type=Addresses)
        if addresses.kv.startswith(STORE_PREFIXES):
            return addresses
    except PermissionError:
        raise NoPermission(f"{subject} is closed to this user; ask the cluster's owner for access") from None
    except OSError as error:
        problem = f"cannot be read ({error.strerror})"
    except msgspec.MsgspecError, UnicodeError:
        pass
    remedy = f"{config.command(spec.path)} up --kv postgresql://… (or --kv etcd://… --streams nats://…)"
    raise InvalidInput(f"{subject} {problem}; give it again: {remedy}")


def write_addresses(spec: ClusterSpec, addresses: Addresses) -> None:
    """Record where a stopped cluster's data is. After an interruption it has either the old place or the new one.

    Raises:
        OSError: The cluster's directory cannot be written.
    """
    path = spec.path / FILE
    if addresses == OWN_DATA:
        config.save_spec(msgspec.structs.replace(spec, format=config.FORMAT))
        with suppress(FileNotFoundError):
            path.unlink()
            config.sync_directory(path.parent)
        return
    config.write_durably(path, msgspec.json.encode(addresses))
    path.chmod(0o640 if spec.settings.group else 0o600)
    config.save_spec(msgspec.structs.replace(spec, format=config.SHARED_DATA_FORMAT))
