"""Records that all nodes are being stopped on purpose, so that their start is no failover."""

import asyncio
from contextlib import suppress

from primacy.clock import SystemClock
from primacy.cluster.surveyor import ANSWER_WITHIN_S, ask_for_survey
from primacy.config import Config
from primacy.coordination.api import Put, Txn
from primacy.coordination.records import read
from primacy.errors import PrimacyError
from primacy.node.store.access import roster, store_of
from primacy.replication.records import PRIMARY_KEY, STOPPED_KEY, PrimaryRecord, encoded

RECORD_WITHIN_S = 2.0


async def record_stop(config: Config) -> None:
    """Record the epoch that ends with this stop.

    A cluster without a primary or a majority has already failed, so nothing is recorded then.
    The survey lets the next election prefer this primary if it has unlogged data.
    """
    with suppress(PrimacyError, TimeoutError):
        async with asyncio.timeout(RECORD_WITHIN_S) as limit, store_of(config) as store:
            primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
            if primary is not None:
                await store.txn(Txn(then=(Put(STOPPED_KEY, encoded(primary.epoch)),)))
                if roster(config).has_surveys:
                    limit.reschedule(asyncio.get_running_loop().time() + ANSWER_WITHIN_S)
                    await ask_for_survey(store, primary.node, SystemClock())
