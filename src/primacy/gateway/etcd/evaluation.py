"""Evaluates an etcd transaction against one revision of the store. No I/O.

etcd's transactions can compare and nest in more ways than the store's. So the gateway evaluates
them itself, on the *mirror*: its own copy of the keys and their history.

The result is etcd's response, the store operations that have the same effect, and their *guards*. A
guard requires a key on which a decision rested to be unchanged, so the commit fails if the mirror
was out of date. A range of keys cannot be guarded.

A `Version` is a key with its value and revisions. Its `version` is 0 if the key does not exist.
"""

import operator
from collections.abc import Sequence

from primacy.coordination.api import (
    NO_LEASE,
    TXN_PARTS_MAX,
    Delete,
    Put,
    Txn,
    unchanged,
)
from primacy.coordination.embedded.binary_keys import to_text
from primacy.coordination.embedded.limits import RAISED
from primacy.gateway.etcd.failures import Failure, invalid, unsupported
from primacy.gateway.etcd.history import Version
from primacy.gateway.etcd.keys import RESERVED, Span, deletes_for
from primacy.gateway.etcd.messages import Message, pb
from primacy.gateway.etcd.mirror import Caller
from primacy.model import Revision
from primacy.runtime.features import Level, level_too_low

RESPONSE_BYTES_MAX = 64 << 20

# Indexed by the values of etcd's enums.
_TESTS = (operator.eq, operator.gt, operator.lt, operator.ne)
_COMPARE_FIELDS = ("version", "create_revision", "mod_revision", "value", "lease")
_SORT_FIELDS = ("key", "version", "create_revision", "mod_revision", "value")
_IS_DESCENDING = (False, False, True)


class Evaluation:
    """One pass over one request, at `revision`."""

    def __init__(self, caller: Caller, revision: int) -> None:
        self._caller = caller
        self._history = caller.mirror.history
        self._base_revision = revision
        self._changed: dict[bytes, Version] = {}
        """The keys that the request has put or deleted so far."""
        self._deleted: list[Span] = []
        self._writes: list[Version | Delete] = []
        """The operations for the store, in order. A `Version` stands for a put."""
        self._guards: dict[str, int] = {}
        """By key, the revision of its last change, or 0 if it must not exist."""
        self._compares_range = False
        self._op_count = self._response_bytes = 0

    @property
    def revision(self) -> int:
        """The revision that the response reports, which is one higher once a key has changed."""
        return self._base_revision + 1 if self._changed else self._base_revision

    def store_txn(self) -> Txn | None:
        """Return what to commit, or None if the request only reads."""
        if not self._writes:
            return None
        if self._compares_range:
            raise unsupported("comparing a range of keys in a transaction that writes")
        if len(self._guards) + len(self._writes) > TXN_PARTS_MAX:
            raise Failure.TOO_MANY_OPS.error()
        guards = (unchanged(key, Revision(mod)) for key, mod in self._guards.items())
        return Txn(tuple(guards), tuple(map(self._store_op, self._writes)))

    def _store_op(self, write: Version | Delete) -> Put | Delete:
        if isinstance(write, Delete):
            # Release 0.8.0 would ignore the end.
            if write.end and (level := self._caller.mirror.level) < Level.V10:
                raise level_too_low("deleting this range of keys", Level.V10, level)
            return write
        lease = self._caller.store_lease(write.lease) if write.lease else NO_LEASE
        return Put(to_text(write.key), write.value, lease)

    def txn(self, request: Message) -> Message:
        self._op_count += max(map(len, (request.compare, request.success, request.failure)))
        if self._op_count > TXN_PARTS_MAX:
            raise Failure.TOO_MANY_OPS.error()
        response = pb.TxnResponse(header={}, succeeded=all(map(self._holds, request.compare)))
        for op in request.success if response.succeeded else request.failure:
            match op.WhichOneof("kind"):
                case "request_range":
                    response.responses.add(response_range=self.range(op.request_range))
                case "request_put":
                    response.responses.add(response_put=self.put(op.request_put))
                case "request_delete_range":
                    deleted = self.delete(op.request_delete_range)
                    response.responses.add(response_delete_range=deleted)
                case "request_txn":
                    response.responses.add(response_txn=self.txn(op.request_txn))
                case _:
                    raise invalid("an operation of the transaction is empty")
        return response

    def range(self, request: Message) -> Message:
        span = self._span(request.key, request.range_end)
        if request.revision <= 0:
            items = self._visible_items(span)
        elif request.revision > self._base_revision:
            raise Failure.FUTURE.error()
        elif request.revision < max(self._history.trimmed, self._history.compacted):
            raise Failure.COMPACTED.error()
        else:
            items = list(self._history.read(span, request.revision))
        response = pb.RangeResponse(header={"revision": self.revision}, count=len(items))
        items = [] if request.count_only else _filtered_and_sorted(items, request)
        if 0 < request.limit < len(items):
            items, response.more = items[: request.limit], True
        for item in items:
            response.kvs.append(
                self._to_message(item._replace(value=b"") if request.keys_only else item)
            )
        return response

    def put(self, request: Message) -> Message:
        key = request.key
        value = request.value
        lease = request.lease
        span = self._span(key, is_write=True)
        if request.ignore_value and value:
            raise Failure.VALUE_PROVIDED.error()
        if request.ignore_lease and lease:
            raise Failure.LEASE_PROVIDED.error()
        if len(value) > RAISED.value_bytes:
            raise Failure.TOO_LARGE.error()
        if key in self._changed or any(each.has(key) for each in self._deleted):
            raise Failure.DUPLICATE_KEY.error()
        revision = self._base_revision + 1
        before = next(self._history.read(span, self._base_revision), Version(key, 0, revision))
        if request.ignore_value or request.ignore_lease:
            if not before.version:
                raise Failure.KEY_NOT_FOUND.error()
            self._guards[to_text(key)] = before.mod_revision
            value = before.value if request.ignore_value else value
            lease = before.lease if request.ignore_lease else lease
        after = Version(key, revision, before.create_revision, before.version + 1, value, lease)
        self._changed[key] = after
        self._writes.append(after)
        previous = self._to_message(before) if request.prev_kv and before.version else None
        return pb.PutResponse(header={"revision": revision}, prev_kv=previous)

    def delete(self, request: Message) -> Message:
        span = self._span(request.key, request.range_end, is_write=True)
        items = self._visible_items(span)
        if any(item.key in self._changed for item in items):
            raise Failure.DUPLICATE_KEY.error()
        self._writes += deletes_for(span)
        self._deleted.append(span)
        self._changed |= {item.key: Version(item.key, self._base_revision + 1) for item in items}
        previous = [self._to_message(item) for item in items] if request.prev_kv else []
        header = {"revision": self.revision}
        return pb.DeleteResponse(header=header, deleted=len(items), prev_kvs=previous)

    def _holds(self, compare: Message) -> bool:
        """As in etcd, even a nested comparison sees the state before the transaction."""
        test = _enum_value(_TESTS, compare.result)
        field = _enum_value(_COMPARE_FIELDS, compare.target)
        items = list(
            self._history.read(self._span(compare.key, compare.range_end), self._base_revision)
        )
        if compare.range_end:
            self._compares_range = True
        # Keys under primacy's own prefixes get no guard.
        elif not (key := to_text(compare.key)).startswith(RESERVED):
            self._guards[key] = items[0].mod_revision if items else 0
        operand = getattr(compare, field)
        # As in etcd, a missing key has 0 in its numeric fields, and fails any test of its value.
        if not items:
            return field != "value" and bool(test(0, operand))
        return all(test(getattr(item, field), operand) for item in items)

    def _span(self, key: bytes, range_end: bytes = b"", *, is_write: bool = False) -> Span:
        if not key:
            raise Failure.NO_KEY.error()
        span = Span.of(key, range_end)
        self._caller.check(span, is_write=is_write)
        return span

    def _visible_items(self, span: Span) -> list[Version]:
        """Return the keys in `span` as this transaction's earlier operations have left them."""
        kept = [
            i for i in self._history.read(span, self._base_revision) if i.key not in self._changed
        ]
        written = [i for i in self._changed.values() if i.version and span.has(i.key)]
        return sorted(kept + written) if written else kept

    def _to_message(self, item: Version) -> Message:
        """Convert a key for the response, and count it against the response's size limit."""
        # 64 bytes are an allowance for the other fields.
        self._response_bytes += 64 + len(item.key) + len(item.value)
        if self._response_bytes > RESPONSE_BYTES_MAX:
            raise Failure.RESPONSE_TOO_LARGE.error()
        return pb.KeyValue(**item._asdict())


def _filtered_and_sorted(items: list[Version], request: Message) -> list[Version]:
    for field in ("mod_revision", "create_revision"):
        if lowest := getattr(request, f"min_{field}"):
            items = [item for item in items if getattr(item, field) >= lowest]
        if highest := getattr(request, f"max_{field}"):
            items = [item for item in items if getattr(item, field) <= highest]
    by_field = operator.attrgetter(_enum_value(_SORT_FIELDS, request.sort_target))
    return sorted(items, key=by_field, reverse=_enum_value(_IS_DESCENDING, request.sort_order))


def _enum_value[T](choices: Sequence[T], number: int) -> T:
    if not 0 <= number < len(choices):
        raise invalid(f"{number} is not a valid sort or comparison option")
    return choices[number]
