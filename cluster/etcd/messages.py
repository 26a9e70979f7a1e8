"""The messages and methods of etcd's v3 API, declared by their published field names and numbers.

The message classes are built at import in a private descriptor pool, so they do not clash with the generated classes of an etcd client in
the same process. Package names are not part of protobuf's wire format, so all messages share one package here.
"""

from types import SimpleNamespace
from typing import Any, NamedTuple

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

Message = Any
"""An instance of a class in `pb`. The classes are built at run time, so a type checker cannot know their fields."""

_PACKAGE = "etcd"

_ENUMS = {
    "EventType": "PUT DELETE",
    "SortOrder": "NONE ASCEND DESCEND",
    "SortTarget": "KEY VERSION CREATE MOD VALUE",
    "CompareResult": "EQUAL GREATER LESS NOT_EQUAL",
    "CompareTarget": "VERSION CREATE MOD VALUE LEASE",
    "ServingStatus": "UNKNOWN SERVING NOT_SERVING SERVICE_UNKNOWN",
    "FilterType": "NOPUT NODELETE",
    "AlarmAction": "GET ACTIVATE DEACTIVATE",
    "AlarmType": "NONE NOSPACE CORRUPT",
    "PermissionType": "READ WRITE READWRITE",
}
"""The values of each enum, numbered from 0."""

_HEADER = "1 header ResponseHeader"
USER_METHODS = {
    "AuthEnable": ("enable", "", ""),
    "UserAdd": ("user/add", "1 name string, 2 password string, 3 options UserAddOptions, 4 hashedPassword string", ""),
    "UserGet": ("user/get", "1 name string", "2 roles string repeated"),
    "UserList": ("user/list", "", "2 users string repeated"),
    "UserDelete": ("user/delete", "1 name string", ""),
    "UserChangePassword": ("user/changepw", "1 name string, 2 password string, 3 hashedPassword string", ""),
    "UserGrantRole": ("user/grant", "1 user string, 2 role string", ""),
    "UserRevokeRole": ("user/revoke", "1 name string, 2 role string", ""),
    "RoleAdd": ("role/add", "1 name string", ""),
    "RoleGet": ("role/get", "1 role string", "2 perm Permission repeated"),
    "RoleList": ("role/list", "", "2 roles string repeated"),
    "RoleDelete": ("role/delete", "1 role string", ""),
    "RoleGrantPermission": ("role/grant", "1 name string, 2 perm Permission", ""),
    "RoleRevokePermission": ("role/revoke", "1 role string, 2 key bytes, 3 range_end bytes", ""),
}
"""The methods that administer users and roles, each with its JSON path, the fields of its request, and those of its response."""
_MESSAGES = {
    "ResponseHeader": "1 cluster_id uint64, 2 member_id uint64, 3 revision int64, 4 raft_term uint64",
    # KV
    "KeyValue": "1 key bytes, 2 create_revision int64, 3 mod_revision int64, 4 version int64, 5 value bytes, 6 lease int64",
    "RangeRequest": (
        "1 key bytes, 2 range_end bytes, 3 limit int64, 4 revision int64, 5 sort_order SortOrder, 6 sort_target SortTarget, "
        "7 serializable bool, 8 keys_only bool, 9 count_only bool, 10 min_mod_revision int64, 11 max_mod_revision int64, "
        "12 min_create_revision int64, 13 max_create_revision int64"
    ),
    "RangeResponse": f"{_HEADER}, 2 kvs KeyValue repeated, 3 more bool, 4 count int64",
    "PutRequest": "1 key bytes, 2 value bytes, 3 lease int64, 4 prev_kv bool, 5 ignore_value bool, 6 ignore_lease bool",
    "PutResponse": f"{_HEADER}, 2 prev_kv KeyValue",
    "DeleteRangeRequest": "1 key bytes, 2 range_end bytes, 3 prev_kv bool",
    "DeleteRangeResponse": f"{_HEADER}, 2 deleted int64, 3 prev_kvs KeyValue repeated",
    "RequestOp": (
        "1 request_range RangeRequest oneof, 2 request_put PutRequest oneof, 3 request_delete_range DeleteRangeRequest oneof, "
        "4 request_txn TxnRequest oneof"
    ),
    "ResponseOp": (
        "1 response_range RangeResponse oneof, 2 response_put PutResponse oneof, 3 response_delete_range DeleteRangeResponse oneof, "
        "4 response_txn TxnResponse oneof"
    ),
    "Compare": (
        "1 result CompareResult, 2 target CompareTarget, 3 key bytes, 4 version int64 oneof, 5 create_revision int64 oneof, "
        "6 mod_revision int64 oneof, 7 value bytes oneof, 8 lease int64 oneof, 64 range_end bytes"
    ),
    "TxnRequest": "1 compare Compare repeated, 2 success RequestOp repeated, 3 failure RequestOp repeated",
    "TxnResponse": f"{_HEADER}, 2 succeeded bool, 3 responses ResponseOp repeated",
    "CompactionRequest": "1 revision int64, 2 physical bool",
    "CompactionResponse": _HEADER,
    # Watch
    "Event": "1 type EventType, 2 kv KeyValue, 3 prev_kv KeyValue",
    "WatchRequest": (
        "1 create_request WatchCreateRequest oneof, 2 cancel_request WatchCancelRequest oneof, "
        "3 progress_request WatchProgressRequest oneof"
    ),
    "WatchCreateRequest": (
        "1 key bytes, 2 range_end bytes, 3 start_revision int64, 4 progress_notify bool, 5 filters FilterType repeated, 6 prev_kv bool, "
        "7 watch_id int64, 8 fragment bool"
    ),
    "WatchCancelRequest": "1 watch_id int64",
    "WatchProgressRequest": "",
    "WatchResponse": (
        f"{_HEADER}, 2 watch_id int64, 3 created bool, 4 canceled bool, 5 compact_revision int64, 6 cancel_reason string, "
        "7 fragment bool, 11 events Event repeated"
    ),
    # Lease
    "LeaseGrantRequest": "1 TTL int64, 2 ID int64",
    "LeaseGrantResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64, 4 error string",
    "LeaseRevokeRequest": "1 ID int64",
    "LeaseRevokeResponse": _HEADER,
    "LeaseKeepAliveRequest": "1 ID int64",
    "LeaseKeepAliveResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64",
    "LeaseTimeToLiveRequest": "1 ID int64, 2 keys bool",
    "LeaseTimeToLiveResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64, 4 grantedTTL int64, 5 keys bytes repeated",
    "LeaseLeasesRequest": "",
    "LeaseStatus": "1 ID int64",
    "LeaseLeasesResponse": f"{_HEADER}, 2 leases LeaseStatus repeated",
    # Cluster and Maintenance
    "Member": "1 ID uint64, 2 name string, 3 peerURLs string repeated, 4 clientURLs string repeated, 5 isLearner bool",
    "MemberListRequest": "1 linearizable bool",
    "MemberListResponse": f"{_HEADER}, 2 members Member repeated",
    "StatusRequest": "",
    "StatusResponse": (
        f"{_HEADER}, 2 version string, 3 dbSize int64, 4 leader uint64, 5 raftIndex uint64, 6 raftTerm uint64, "
        "7 raftAppliedIndex uint64, 8 errors string repeated, 9 dbSizeInUse int64, 10 isLearner bool"
    ),
    "AlarmRequest": "1 action AlarmAction, 2 memberID uint64, 3 alarm AlarmType",
    "AlarmMember": "1 memberID uint64, 2 alarm AlarmType",
    "AlarmResponse": f"{_HEADER}, 2 alarms AlarmMember repeated",
    "DefragmentRequest": "",
    "DefragmentResponse": _HEADER,
    "MoveLeaderRequest": "1 targetID uint64",
    "MoveLeaderResponse": _HEADER,
    "MemberRemoveRequest": "1 ID uint64",
    "MemberRemoveResponse": f"{_HEADER}, 2 members Member repeated",
    "MemberPromoteRequest": "1 ID uint64",
    "MemberPromoteResponse": f"{_HEADER}, 2 members Member repeated",
    "SnapshotRequest": "",
    "SnapshotResponse": f"{_HEADER}, 2 remaining_bytes uint64, 3 blob bytes",
    "HashKVRequest": "1 revision int64",
    "HashKVResponse": f"{_HEADER}, 2 hash uint32, 3 compact_revision int64, 4 hash_revision int64",
    # Auth
    "UserAddOptions": "1 no_password bool",
    "Permission": "1 permType PermissionType, 2 key bytes, 3 range_end bytes",
    **{f"{name}Request": fields for name, (_, fields, _) in USER_METHODS.items()},
    **{f"{name}Response": f"{_HEADER}, {fields}" for name, (_, _, fields) in USER_METHODS.items()},
    "AuthenticateRequest": "1 name string, 2 password string",
    "AuthenticateResponse": f"{_HEADER}, 2 token string",
    "AuthStatusRequest": "",
    "AuthStatusResponse": f"{_HEADER}, 2 enabled bool, 3 authRevision uint64",
    # Lock and Election
    "LockRequest": "1 name bytes, 2 lease int64",
    "LockResponse": f"{_HEADER}, 2 key bytes",
    "UnlockRequest": "1 key bytes",
    "UnlockResponse": _HEADER,
    "LeaderKey": "1 name bytes, 2 key bytes, 3 rev int64, 4 lease int64",
    "CampaignRequest": "1 name bytes, 2 lease int64, 3 value bytes",
    "CampaignResponse": f"{_HEADER}, 2 leader LeaderKey",
    "ProclaimRequest": "1 leader LeaderKey, 2 value bytes",
    "ProclaimResponse": _HEADER,
    "LeaderRequest": "1 name bytes",
    "LeaderResponse": f"{_HEADER}, 2 kv KeyValue",
    "ResignRequest": "1 leader LeaderKey",
    "ResignResponse": _HEADER,
    # gRPC's health service
    "HealthCheckRequest": "1 service string",
    "HealthCheckResponse": "1 status ServingStatus",
}
"""The fields of each message, as "NUMBER NAME TYPE", optionally followed by "repeated" or "oneof"."""

ONEOF = "kind"
"""The name of the one-of group in every message that has one, for use with `WhichOneof`."""


def _build_classes() -> SimpleNamespace:
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", package=_PACKAGE, syntax="proto3")
    for name, values in _ENUMS.items():
        # Enum values share the scope that contains their enum, and several enums have a value NONE, so each gets a scope of its own.
        enum = file.message_type.add(name=name).enum_type.add(name="Value")
        for number, value in enumerate(values.split()):
            enum.value.add(name=value, number=number)
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for declaration in filter(None, fields.split(", ")):
            _add_field(message, *declaration.split())
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return SimpleNamespace(
        **{name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{_PACKAGE}.{name}")) for name in _MESSAGES}
    )


def _add_field(message: descriptor_pb2.DescriptorProto, number: str, name: str, kind: str, modifier: str = "") -> None:
    field = message.field.add(name=name, number=int(number))
    field.label = field.LABEL_REPEATED if modifier == "repeated" else field.LABEL_OPTIONAL
    if kind in _ENUMS:
        field.type, field.type_name = field.TYPE_ENUM, f".{_PACKAGE}.{kind}.Value"
    elif kind in _MESSAGES:
        field.type, field.type_name = field.TYPE_MESSAGE, f".{_PACKAGE}.{kind}"
    else:
        field.type = getattr(field, f"TYPE_{kind.upper()}")
    if modifier == "oneof":
        field.oneof_index = 0
        if not message.oneof_decl:
            message.oneof_decl.add(name=ONEOF)


pb = _build_classes()
"""The message classes by name, as in `pb.PutRequest(key=b"a")`."""


class Method(NamedTuple):
    """One method of the API."""

    name: str
    """The name without its service, such as "Range". It is unique among all services."""
    path: bytes
    """The gRPC path."""
    json_paths: tuple[str, ...]
    """The paths of the JSON gateway, relative to a prefix such as /v3/."""
    request: type[Message]
    response: type[Message]
    streams_requests: bool
    streams_responses: bool


def _method(
    service: str, name: str, *json_paths: str, messages: str = "", streams_requests: bool = False, streams_responses: bool = False
) -> Method:
    request, response = (getattr(pb, (messages or name) + suffix) for suffix in ("Request", "Response"))
    return Method(name, f"/{service}/{name}".encode(), json_paths, request, response, streams_requests, streams_responses)


METHODS = {
    method.name: method
    for method in (
        _method("etcdserverpb.KV", "Range", "kv/range"),
        _method("etcdserverpb.KV", "Put", "kv/put"),
        _method("etcdserverpb.KV", "DeleteRange", "kv/deleterange"),
        _method("etcdserverpb.KV", "Txn", "kv/txn"),
        _method("etcdserverpb.KV", "Compact", "kv/compaction", messages="Compaction"),
        _method("etcdserverpb.Watch", "Watch", "watch", streams_requests=True, streams_responses=True),
        _method("etcdserverpb.Lease", "LeaseGrant", "lease/grant"),
        _method("etcdserverpb.Lease", "LeaseRevoke", "lease/revoke", "kv/lease/revoke"),
        _method("etcdserverpb.Lease", "LeaseKeepAlive", "lease/keepalive", streams_requests=True, streams_responses=True),
        _method("etcdserverpb.Lease", "LeaseTimeToLive", "lease/timetolive", "kv/lease/timetolive"),
        _method("etcdserverpb.Lease", "LeaseLeases", "lease/leases", "kv/lease/leases"),
        _method("etcdserverpb.Cluster", "MemberList", "cluster/member/list"),
        _method("etcdserverpb.Cluster", "MemberRemove", "cluster/member/remove"),
        _method("etcdserverpb.Cluster", "MemberPromote", "cluster/member/promote"),
        _method("etcdserverpb.Maintenance", "Snapshot", "maintenance/snapshot", streams_responses=True),
        _method("etcdserverpb.Maintenance", "HashKV", "maintenance/hashkv"),
        _method("etcdserverpb.Maintenance", "Status", "maintenance/status"),
        _method("etcdserverpb.Maintenance", "Alarm", "maintenance/alarm"),
        _method("etcdserverpb.Maintenance", "Defragment", "maintenance/defragment"),
        _method("etcdserverpb.Maintenance", "MoveLeader", "maintenance/transfer-leadership"),
        _method("etcdserverpb.Auth", "Authenticate", "auth/authenticate"),
        _method("etcdserverpb.Auth", "AuthStatus", "auth/status"),
        *(_method("etcdserverpb.Auth", name, f"auth/{path}") for name, (path, _, _) in USER_METHODS.items()),
        _method("v3lockpb.Lock", "Lock", "lock/lock"),
        _method("v3lockpb.Lock", "Unlock", "lock/unlock"),
        _method("v3electionpb.Election", "Campaign", "election/campaign"),
        _method("v3electionpb.Election", "Proclaim", "election/proclaim"),
        _method("v3electionpb.Election", "Leader", "election/leader"),
        _method("v3electionpb.Election", "Observe", "election/observe", messages="Leader", streams_responses=True),
        _method("v3electionpb.Election", "Resign", "election/resign"),
    )
}
"""The supported methods, keyed by name."""
HEALTH_METHODS = {
    name: _method("grpc.health.v1.Health", verb, messages="HealthCheck", streams_responses=verb == "Watch")._replace(name=name)
    for name, verb in (("HealthCheck", "Check"), ("HealthWatch", "Watch"))
}
"""The methods of gRPC's health service, which need neither a user nor a group."""
