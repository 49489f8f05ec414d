"""How full an etcd node is, from its page /metrics. The call Status has no quota in etcd 3.4, and may need root."""

from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import NamedTuple

from zcluster.adapters.etcd.address import EtcdAddress
from zcluster.adapters.tls import tls_context


class Usage(NamedTuple):
    """The size of a node's database, its quota or 0, and whether its history has ever been compacted."""

    size_bytes: int
    quota_bytes: int
    compacted: bool


def read_usage(address: EtcdAddress, node: int, timeout: float) -> Usage | None:
    """Return the usage of one of the address's nodes, or None if it does not tell, as behind a proxy."""
    try:
        with closing(_connection(address, node, timeout)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        values = dict(line.rsplit(" ", 1) for line in lines if line.startswith("etcd_"))
        return Usage(
            size_bytes=int(float(values["etcd_mvcc_db_total_size_in_bytes"])),
            quota_bytes=max(0, int(float(values["etcd_server_quota_backend_bytes"]))),
            compacted=float(values["etcd_debugging_mvcc_compact_revision"]) > 0,
        )
    except OSError, HTTPException, KeyError, ValueError:
        return None


def _connection(address: EtcdAddress, node: int, timeout: float) -> HTTPConnection:
    if not address.files:
        return HTTPConnection(address.targets[node], timeout=timeout)
    return HTTPSConnection(address.targets[node], timeout=timeout, context=tls_context(address.files))
