"""The messages of etcd's gRPC interface that `kv` needs, and where each is sent.

Only the fields that are used are declared: the parser skips the others. The numbers are those of the
interface's documentation (etcd.io/docs, "API reference"), the same in etcd 3.4, 3.5 and 3.6; they never change, since
old clients could not go on otherwise. The messages have a registry of their own, so that a program may use another
etcd client beside this one.
"""

from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_PACKAGE: Final = "zcluster.etcd"
_SCALARS: Final = {"bool": 8, "bytes": 12, "int64": 3, "string": 9}
"""Field types, as numbered by descriptor.proto; any other name is that of a message."""
_MESSAGE: Final = 11

_FIELDS: Final = {
    "Header": "revision:int64=3",
    "KeyValue": "key:bytes=1 create_revision:int64=2 mod_revision:int64=3 value:bytes=5 lease:int64=6",
    "Event": "type:int64=1 kv:KeyValue=2 prev_kv:KeyValue=3",  # an enumeration there: 0 put, 1 delete
    "RangeRequest": (
        "key:bytes=1 range_end:bytes=2 limit:int64=3 revision:int64=4 serializable:bool=7 keys_only:bool=8 "
        "count_only:bool=9"
    ),
    "RangeResponse": "header:Header=1 kvs:KeyValue*=2 more:bool=3 count:int64=4",
    "PutRequest": "key:bytes=1 value:bytes=2 lease:int64=3 prev_kv:bool=4 ignore_value:bool=5 ignore_lease:bool=6",
    "PutResponse": "header:Header=1 prev_kv:KeyValue=2",
    "DeleteRangeRequest": "key:bytes=1 range_end:bytes=2 prev_kv:bool=3",
    "DeleteRangeResponse": "header:Header=1 deleted:int64=2 prev_kvs:KeyValue*=3",
    "Compare": "result:int64=1 target:int64=2 key:bytes=3 mod_revision:int64=6 value:bytes=7",
    "RequestOp": "request_range:RangeRequest=1 request_put:PutRequest=2 request_delete_range:DeleteRangeRequest=3",
    "ResponseOp": (
        "response_range:RangeResponse=1 response_put:PutResponse=2 response_delete_range:DeleteRangeResponse=3"
    ),
    "TxnRequest": "compare:Compare*=1 success:RequestOp*=2 failure:RequestOp*=3",
    "TxnResponse": "header:Header=1 succeeded:bool=2 responses:ResponseOp*=3",
    "WatchCreateRequest": "key:bytes=1 range_end:bytes=2 start_revision:int64=3 progress_notify:bool=4 prev_kv:bool=6",
    "WatchProgressRequest": "",
    "WatchRequest": "create_request:WatchCreateRequest=1 progress_request:WatchProgressRequest=3",
    "WatchResponse": (
        "header:Header=1 watch_id:int64=2 created:bool=3 canceled:bool=4 compact_revision:int64=5 "
        "cancel_reason:string=6 events:Event*=11"
    ),
    "LeaseGrantRequest": "TTL:int64=1 ID:int64=2",
    "LeaseGrantResponse": "TTL:int64=3",
    "LeaseRevokeRequest": "ID:int64=1",
    "LeaseRevokeResponse": "header:Header=1",
    "LeaseKeepAliveRequest": "ID:int64=1",
    "LeaseKeepAliveResponse": "TTL:int64=3",
    "LeaseTimeToLiveRequest": "ID:int64=1",
    "LeaseTimeToLiveResponse": "TTL:int64=3 grantedTTL:int64=4",
    "AuthenticateRequest": "name:string=1 password:string=2",
    "AuthenticateResponse": "token:string=2",
}
"""name:type=number; `*`: any number of them."""

COMPARE_EQUAL: Final = 0
COMPARE_MOD: Final = 2
COMPARE_VALUE: Final = 3
EVENT_DELETE: Final = 1
ALL_WATCHES: Final = -1
"""The watch_id of a requested progress notification."""


def _declare() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="zcluster/etcd.proto", package=_PACKAGE, syntax="proto3")
    for name, fields in _FIELDS.items():
        message = file.message_type.add(name=name)
        for text in fields.split():
            field, _, rest = text.partition(":")
            kind, _, number = rest.partition("=")
            label = 3 if kind.endswith("*") else 1
            scalar = _SCALARS.get(kind)
            declared = message.field.add(name=field, number=int(number), label=label, type=scalar or _MESSAGE)
            if scalar is None:
                declared.type_name = f".{_PACKAGE}.{kind.rstrip('*')}"
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return {name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{_PACKAGE}.{name}")) for name in _FIELDS}


MESSAGES: Final = _declare()
KeyValue: Final = MESSAGES["KeyValue"]
RangeRequest: Final = MESSAGES["RangeRequest"]
PutRequest: Final = MESSAGES["PutRequest"]
DeleteRangeRequest: Final = MESSAGES["DeleteRangeRequest"]
Compare: Final = MESSAGES["Compare"]
RequestOp: Final = MESSAGES["RequestOp"]
TxnRequest: Final = MESSAGES["TxnRequest"]
WatchCreateRequest: Final = MESSAGES["WatchCreateRequest"]
WatchProgressRequest: Final = MESSAGES["WatchProgressRequest"]
WatchRequest: Final = MESSAGES["WatchRequest"]
LeaseGrantRequest: Final = MESSAGES["LeaseGrantRequest"]
LeaseRevokeRequest: Final = MESSAGES["LeaseRevokeRequest"]
LeaseKeepAliveRequest: Final = MESSAGES["LeaseKeepAliveRequest"]
LeaseTimeToLiveRequest: Final = MESSAGES["LeaseTimeToLiveRequest"]
AuthenticateRequest: Final = MESSAGES["AuthenticateRequest"]


class Method(NamedTuple):
    """Where a request is sent, and how both messages become bytes."""

    path: str
    serialize: Any
    parse: Any


def _method(service: str, name: str, kind: str) -> Method:
    return Method(
        f"/etcdserverpb.{service}/{name}",
        MESSAGES[f"{kind}Request"].SerializeToString,
        MESSAGES[f"{kind}Response"].FromString,
    )


RANGE: Final = _method("KV", "Range", "Range")
PUT: Final = _method("KV", "Put", "Put")
DELETE: Final = _method("KV", "DeleteRange", "DeleteRange")
TXN: Final = _method("KV", "Txn", "Txn")
WATCH: Final = _method("Watch", "Watch", "Watch")
GRANT: Final = _method("Lease", "LeaseGrant", "LeaseGrant")
REVOKE: Final = _method("Lease", "LeaseRevoke", "LeaseRevoke")
KEEP_ALIVE: Final = _method("Lease", "LeaseKeepAlive", "LeaseKeepAlive")
TIME_TO_LIVE: Final = _method("Lease", "LeaseTimeToLive", "LeaseTimeToLive")
AUTHENTICATE: Final = _method("Auth", "Authenticate", "Authenticate")
