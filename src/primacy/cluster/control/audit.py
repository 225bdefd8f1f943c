"""The record of who changed the cluster.

The command line and the HTTP API name the caller with `acting`. The first transaction in which
that call writes cluster state also writes its entry, so neither is stored without the other.
"""

import contextlib
import secrets
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import cast

import msgspec

from primacy.clock import Clock
from primacy.cluster.control.answers import ChangeAnswer
from primacy.coordination.api import TXN_PARTS_MAX, Delete, Put, Range, Store, Txn, TxnResult
from primacy.replication.records import PREFIX, decoded, encoded

AUDIT_PREFIX = "cluster/audit/"
ENTRIES_MAX = 500
TEXT_MAX = 200


@dataclass(slots=True)
class _Call:
    """One command or HTTP request, which gets at most one entry."""

    who: str
    action: str
    is_recorded: bool = False


_CALL: ContextVar[_Call | None] = ContextVar("call", default=None)


@contextlib.contextmanager
def acting(who: str, action: str) -> Iterator[None]:
    """Attribute the changes made inside the block to `who`."""
    token = _CALL.set(_Call(_printable(who), _printable(action)))
    try:
        yield
    finally:
        _CALL.reset(token)


def audited[S: Store](store: S, clock: Clock) -> S:
    """Wrap a store so that it records the caller named by `acting`."""
    return cast(S, _AuditedStore(store, clock))


async def read_changes(store: Store, *, limit: int) -> list[ChangeAnswer]:
    """The newest entries, oldest first."""
    items = (await store.range(AUDIT_PREFIX, is_prefix=True)).items
    newest = sorted(items, key=lambda each: each.create)[-limit:]
    return [decoded(ChangeAnswer, each.value) for each in newest]


class _AuditedStore:
    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock

    def __getattr__(self, name: str) -> object:
        return getattr(self._store, name)

    async def txn(self, txn: Txn) -> TxnResult:
        """Run the transaction, adding the caller's entry if this is its first change.

        That needs room for three operations: the entry, and the deletion of up to two old ones
        beyond `ENTRIES_MAX`. Their results are hidden from the caller.
        """
        call = _CALL.get()
        is_change = any(op.key.startswith(PREFIX) for op in txn.then if not isinstance(op, Range))
        remaining = TXN_PARTS_MAX - len(txn.compares) - len(txn.then) - len(txn.otherwise)
        if call is None or call.is_recorded or not is_change or remaining < 3:
            return await self._store.txn(txn)
        entry = ChangeAnswer(at_s=self._clock.wall_s(), who=call.who, action=call.action)
        items = (await self._store.range(AUDIT_PREFIX, is_prefix=True)).items
        # The first slice keeps those that leave no room for a new entry within `ENTRIES_MAX`.
        oldest = sorted(items, key=lambda each: each.create)[: 1 - ENTRIES_MAX][:2]
        put = Put(AUDIT_PREFIX + secrets.token_hex(8), encoded(entry))
        then = (*txn.then, put, *(Delete(each.key) for each in oldest))
        result = await self._store.txn(Txn(txn.compares, then, txn.otherwise))
        if not result.is_success:
            return result
        call.is_recorded = True
        return msgspec.structs.replace(result, results=result.results[: len(txn.then)])


def _printable(text: str) -> str:
    return "".join(each if each.isprintable() else "?" for each in text[:TEXT_MAX])
