"""Statuses and events from which nodes export their metrics."""

from dataclasses import replace

import msgspec
from tests.unit.web import given
from tests.unit.web.given import A, B, C

from primacy.model import Member

IN_SYNC = msgspec.structs.replace(
    given.DURABILITY, members=(Member(B, given.LIFE), Member(C, given.LIFE))
)
LOSS, FAILOVER = given.HISTORY


def node(name, *, history=(), records=(), view=(), **facts):
    base = given.primary() if name == A else given.replica(node=name)
    store = given.store_view(**{"durability": IN_SYNC, "nodes": {}, **dict(records)})
    seen = replace(base.snapshot.view, **{"store": store, **dict(view)})
    defaults = {"router": given.router(), "store": given.member(name), "data_node_count": 3}
    return replace(
        base, snapshot=replace(base.snapshot, view=seen, history=history), **defaults | facts
    )
