"""Reading several pages as of one revision."""

import asyncio
from contextlib import aclosing
from itertools import count

from primacy.coordination import pagination
from primacy.coordination.api import KeyValue, RangeResult, TxnResult

ITEMS = (KeyValue("p/a", b"", 1, 1, 1), KeyValue("p/b", b"", 2, 2, 1))


class BusyStore:
    """Other keys keep changing, and a watch does not report their revisions, as in etcd."""

    revisions = count(3)

    async def range(self, _key, **_options):
        return RangeResult(ITEMS[:1], next(self.revisions), is_cut=True)

    async def txn(self, _txn):
        page = RangeResult(ITEMS[1:], next(self.revisions))
        return TxnResult(is_success=True, revision=page.revision, results=(page,))

    def watch(self, _key, **_options):
        async def batches():
            yield await asyncio.Future()

        return aclosing(batches())


def test_snapshot_does_not_wait_for_revisions_of_other_keys(monkeypatch):
    monkeypatch.setattr(pagination, "WATCH_SILENCE_S", 0.01)
    reading = pagination.read_snapshot(BusyStore(), "p/")
    assert asyncio.run(asyncio.wait_for(reading, 10)).items == ITEMS
