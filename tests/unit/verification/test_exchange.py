"""A replica that may lack rows gives no vote to a leader that would let it outvote the primary."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from primacy.clock import SystemClock
from primacy.coordination.memory import MemoryStore
from primacy.operations.verify import exchange
from primacy.verification.orders import Answer, Order

COPY = SimpleNamespace(carry_out=lambda order: Answer(text=order.kind), release=list)


@pytest.mark.parametrize(
    ("may_lack_rows", "is_leader_old", "expected"),
    [
        (True, True, Answer(error=exchange.OLD_LEADER)),
        (True, False, Answer(text="hash")),
        (False, True, Answer(text="hash")),
    ],
)
async def test_only_an_earlier_release_is_refused(
    monkeypatch, may_lack_rows, is_leader_old, expected
):
    def as_earlier_release(record):
        fields = msgspec.structs.asdict(record)
        fields.pop("protects_authors", None)
        return msgspec.msgpack.encode(fields)

    if is_leader_old:
        monkeypatch.setattr(exchange, "encoded", as_earlier_release)
    store = MemoryStore(SystemClock())
    replica = asyncio.create_task(
        exchange.answer_orders(store, "b", COPY, may_lack_rows=may_lack_rows)
    )
    answers = await exchange.StoreReplicas(store, ()).ask(["b"], Order(kind="hash"))
    replica.cancel()
    assert answers == {"b": expected}
