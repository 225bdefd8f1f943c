"""Converts between `Store` values and the JSON of etcd's v3 gateway.

The gateway writes bytes in base64 and 64-bit numbers as strings, and omits zero and false.
"""

from base64 import b64decode, b64encode
from collections.abc import Iterator
from itertools import groupby
from typing import Any

from msgspec.structs import replace

from primacy.coordination.api import (
    Change,
    Compare,
    Delete,
    Done,
    Field,
    KeyValue,
    LeaseId,
    Op,
    Put,
    Range,
    RangeResult,
    Test,
    Txn,
    TxnResult,
    WatchBatch,
)
from primacy.model import Revision

Json = dict[str, Any]

_OPERANDS = {Field.CREATE: "create_revision", Field.MOD: "mod_revision"}


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


def span(key: str, *, is_prefix: bool = False, after: str = "") -> Json:
    """Return etcd's fields for one key, or for the keys with a prefix that sort after `after`.

    A range ends before the prefix with its last byte raised by one. An end of one zero byte means
    no limit, and appending a zero byte to a key gives the next possible key.
    """
    start = key.encode()
    if not is_prefix:
        return {"key": _base64(start)}
    end = start[:-1] + bytes([start[-1] + 1]) if start else b"\0"  # UTF-8 never contains 0xff.
    return {"key": _base64(max(start, after.encode() + b"\0")), "range_end": _base64(end)}


def range_request(op: Range) -> Json:
    return span(op.key, is_prefix=op.is_prefix, after=op.after) | {"limit": op.limit}


def txn_request(txn: Txn) -> Json:
    """Convert a transaction.

    In etcd, "value != x" is false for a missing key, but in a `Store` it is true. Each such
    comparison therefore becomes an outer transaction that tests "value == x", and runs the rest
    only if that fails.
    """
    negated = [c for c in txn.compares if (c.field, c.test) == (Field.VALUE, Test.NOT_EQUAL)]
    otherwise = [_operation(op) for op in txn.otherwise]
    request = {
        "compare": [_comparison(each) for each in txn.compares if each not in negated],
        "success": [_operation(op) for op in txn.then],
        "failure": otherwise,
    }
    for each in negated:
        equal = _comparison(replace(each, test=Test.EQUAL))
        request = {"compare": [equal], "success": otherwise, "failure": [{"request_txn": request}]}
    return request


def txn_result(request: Json, reply: Json) -> TxnResult:
    """Decode a reply, unwrapping the nested transactions that `txn_request` made.

    The success of an outer transaction means that one of the caller's comparisons failed.
    """
    revision = revision_of(reply)
    is_success = reply.get("succeeded", False)
    while request["failure"] and "request_txn" in request["failure"][0]:
        if is_success:
            is_success = False
            break
        request, reply = request["failure"][0]["request_txn"], reply["responses"][0]["response_txn"]
        is_success = reply.get("succeeded", False)
    return TxnResult(is_success, revision, tuple(map(_result, reply.get("responses", ()))))


def _comparison(compare: Compare) -> Json:
    operand = compare.operand
    text = _base64(operand) if isinstance(operand, bytes) else str(operand)
    name = _OPERANDS.get(compare.field, compare.field.value)
    return span(compare.key) | {
        "target": compare.field.name,
        "result": compare.test.name,
        name: text,
    }


def _operation(op: Op) -> Json:
    match op:
        case Put(key, value, lease):
            return {"request_put": span(key) | {"value": _base64(value), "lease": str(lease)}}
        case Delete(key, is_prefix):
            return {"request_delete_range": span(key, is_prefix=is_prefix)}
        case Range():
            return {"request_range": range_request(op)}


def _result(response: Json) -> RangeResult | Done:
    if "response_range" in response:
        return range_result(response["response_range"])
    if "response_put" in response:
        return Done(1)
    return Done(int(response["response_delete_range"].get("deleted", 0)))


def revision_of(reply: Json) -> Revision:
    return Revision(int(reply["header"].get("revision", 0)))


def range_result(reply: Json) -> RangeResult:
    items = tuple(map(_item, reply.get("kvs", ())))
    return RangeResult(items, revision_of(reply), reply.get("more", False))


def watch_batches(reply: Json) -> Iterator[WatchBatch]:
    """Group the events of a watch's reply into one batch for each revision."""
    events = ((_item(each["kv"]), each.get("type")) for each in reply.get("events", ()))
    for revision, group in groupby(events, key=lambda event: event[0].mod):
        changes = (Change(item.key, None if kind == "DELETE" else item) for item, kind in group)
        yield WatchBatch(revision, tuple(changes))


def _item(item: Json) -> KeyValue:
    return KeyValue(
        b64decode(item["key"]).decode(errors="backslashreplace"),
        b64decode(item.get("value", "")),
        Revision(int(item.get("create_revision", 0))),
        Revision(int(item["mod_revision"])),
        int(item.get("version", 0)),
        LeaseId(int(item.get("lease", 0))),
    )
