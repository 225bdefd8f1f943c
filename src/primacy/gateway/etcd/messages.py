"""The protobuf messages of the etcd v3 API.

They are built at import in a private descriptor pool. Generated stubs would tie primacy to one
protobuf release and clash with those of etcd client libraries.
"""

from types import SimpleNamespace
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

type Message = Any

_ENUMS = {
    "Event.Type": "PUT DELETE",
    "RangeRequest.Order": "NONE ASCEND DESCEND",
    "RangeRequest.Target": "KEY VERSION CREATE MOD VALUE",
    "Compare.Result": "EQUAL GREATER LESS NOT_EQUAL",
    "Compare.Target": "VERSION CREATE MOD VALUE LEASE",
    "WatchCreate.Filter": "NOPUT NODELETE",
    "AlarmRequest.Action": "GET ACTIVATE DEACTIVATE",
}

# A field is NAME[:TYPE][=NUMBER]. The type defaults to int64 and the number to the next one.
# A type that starts with * is repeated, and one that starts with | belongs to the oneof "kind".
_MESSAGES = {
    "Empty": "",
    "Header": "cluster_id:uint64 member_id:uint64 revision raft_term:uint64",
    "HeaderResponse": "header:Header",
    "KeyValue": "key:bytes create_revision mod_revision version value:bytes lease",
    "Event": "type:Event.Type kv:KeyValue prev_kv:KeyValue",
    "RangeRequest": """key:bytes range_end:bytes limit revision sort_order:RangeRequest.Order
        sort_target:RangeRequest.Target serializable:bool keys_only:bool count_only:bool
        min_mod_revision max_mod_revision min_create_revision max_create_revision""",
    "RangeResponse": "header:Header kvs:*KeyValue more:bool count",
    "PutRequest": "key:bytes value:bytes lease prev_kv:bool ignore_value:bool ignore_lease:bool",
    "PutResponse": "header:Header prev_kv:KeyValue",
    "DeleteRequest": "key:bytes range_end:bytes prev_kv:bool",
    "DeleteResponse": "header:Header deleted prev_kvs:*KeyValue",
    "RequestOp": """request_range:|RangeRequest request_put:|PutRequest
        request_delete_range:|DeleteRequest request_txn:|TxnRequest""",
    "ResponseOp": """response_range:|RangeResponse response_put:|PutResponse
        response_delete_range:|DeleteResponse response_txn:|TxnResponse""",
    "Compare": """result:Compare.Result target:Compare.Target key:bytes version create_revision
        mod_revision value:bytes lease range_end:bytes=64""",
    "TxnRequest": "compare:*Compare success:*RequestOp failure:*RequestOp",
    "TxnResponse": "header:Header succeeded:bool responses:*ResponseOp",
    "CompactRequest": "revision physical:bool",
    "WatchRequest": """create_request:|WatchCreate cancel_request:|WatchCancel
        progress_request:|Empty""",
    "WatchCreate": """key:bytes range_end:bytes start_revision progress_notify:bool
        filters:*WatchCreate.Filter prev_kv:bool watch_id fragment:bool""",
    "WatchCancel": "watch_id",
    "WatchResponse": """header:Header watch_id created:bool canceled:bool compact_revision
        cancel_reason:string fragment:bool events:*Event=11""",
    "GrantRequest": "TTL ID",
    "LeaseRequest": "ID keys:bool",
    "LeaseResponse": "header:Header ID TTL grantedTTL keys:*bytes",
    "LeaseStatus": "ID",
    "LeasesResponse": "header:Header leases:*LeaseStatus",
    "Member": "ID:uint64 name:string peerURLs:*string clientURLs:*string isLearner:bool",
    "MembersResponse": "header:Header members:*Member",
    "StatusResponse": """header:Header version:string dbSize leader:uint64 raftIndex:uint64
        raftTerm:uint64 raftAppliedIndex:uint64 errors:*string dbSizeInUse isLearner:bool""",
    "AlarmRequest": "action:AlarmRequest.Action",
}


def _add_fields(message: Message, fields: str) -> None:
    for position, text in enumerate(fields.split(), 1):
        declaration, _, number = text.partition("=")
        name, _, marked = declaration.partition(":")
        field = message.field.add(name=name, number=int(number or position))
        field.label = field.LABEL_REPEATED if marked.startswith("*") else field.LABEL_OPTIONAL
        if marked.startswith("|"):
            field.oneof_index = 0
        kind = marked.lstrip("*|") or "int64"
        if kind.islower():
            field.type = getattr(field, f"TYPE_{kind.upper()}")
        else:
            field.type = field.TYPE_ENUM if kind in _ENUMS else field.TYPE_MESSAGE
            field.type_name = f".etcd.{kind}"
    if "|" in fields:
        message.oneof_decl.add(name="kind")


def _classes() -> SimpleNamespace:
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", package="etcd", syntax="proto3")
    messages = {name: file.message_type.add(name=name) for name in _MESSAGES}
    for name, fields in _MESSAGES.items():
        _add_fields(messages[name], fields)
    for path, values in _ENUMS.items():
        owner, name = path.split(".")
        numbered = [{"name": each, "number": n} for n, each in enumerate(values.split())]
        messages[owner].enum_type.add(name=name, value=numbered)
    classes = message_factory.GetMessages([file], descriptor_pool.DescriptorPool())
    return SimpleNamespace(**{name: classes[f"etcd.{name}"] for name in _MESSAGES})


pb = _classes()
