"""Carries out one data node's orders for a restore in place, in its backup side process.

An order (`orders.py`) asks for a preview, or for the data to be restored beside the running server.
`staging.py` does both in a thread, which stops at its next report of progress if the order is
withdrawn. The restored data waits in a directory named after the order until the *switch*, when it
replaces the node's own data.
"""

import shutil
import threading
from collections.abc import Collection
from contextlib import suppress

from msgspec.structs import replace

from primacy.cluster.restore import seed_path
from primacy.coordination.api import Store
from primacy.coordination.records import read, read_prefix
from primacy.engines.archiving import encodable
from primacy.engines.layout import Layout
from primacy.errors import Conflict, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.node.components import Components
from primacy.node.orders import publish, serve
from primacy.operations.backup.access import in_thread, own_archive, reason_of
from primacy.operations.backup.newer_archive import newer_end
from primacy.operations.restore.orders import Failure, Order
from primacy.operations.restore.staging import Staging
from primacy.replication.restore import ORDERS_PREFIX, RESTORE_KEY, RestoreRecord

RESTORE_TRIES = 3
RETRY_S = 5.0
FAILURE_MAX = 4000


class RestoreWorker:
    def __init__(self, parts: Components, store: Store) -> None:
        self._parts = parts
        self._store = store
        self._directory = Layout(parts.config.state_dir(parts.node)).restore
        self._progress = ""
        self._is_withdrawn = threading.Event()

    async def answer(self) -> None:
        """Answer this node's open orders, and delete the data of those that are gone."""
        orders = (await read_prefix(self._store, ORDERS_PREFIX, Order)).values()
        own_orders = [each for each in orders if each.node == self._parts.node]
        if self._directory.exists():
            await in_thread(self._remove_all_but, {each.id for each in own_orders})
        for order in own_orders:
            if not order.is_answered:
                await self._serve(order)
            elif order.staged and not order.failure:
                await self._confirm(order)

    async def _confirm(self, order: Order) -> None:
        """Until the switch, show the job that the restored data is still there.

        The order is rewritten each time, which the job takes as a sign of life. If the data is
        gone, the order becomes unanswered, so that it is restored again.
        """
        record, _ = await read(self._store, RESTORE_KEY, RestoreRecord)
        has_data = seed_path(self._directory, order.id).exists()
        # The switch sets `first_epoch` and moves the data, so read the record again to rule it out.
        reread, _ = await read(self._store, RESTORE_KEY, RestoreRecord)
        if record is None or record != reread or record.first_epoch or record.attempt != order.id:
            return
        if has_data:
            order = replace(order, progress=f"ready at {self._parts.clock.wall_s()}")
        else:
            order = replace(order, staged=None, progress="the restored data is gone")
        with suppress(Unavailable, OutcomeUnknown, Conflict):
            await publish(self._store, order)

    def _remove_all_but(self, kept: Collection[str]) -> None:
        """Delete the data of all orders but `kept`, and the whole directory if there are none."""
        for path in list(self._directory.iterdir()) if kept else [self._directory]:
            if path.name not in kept:
                shutil.rmtree(path)

    async def _serve(self, order: Order) -> None:
        """Work on an order, and publish its progress and its answer.

        The work is awaited even if the order is withdrawn, since its files cannot be deleted
        before.
        """
        self._progress = "reading the archive"
        self._is_withdrawn = threading.Event()
        try:
            await serve(
                self._store,
                self._parts.clock,
                self._carry_out_with_retries(order),
                in_progress=lambda: replace(order, progress=self._progress),
                failed=lambda error: replace(order, failure=_failure(error)),
                on_withdrawn=self._is_withdrawn.set,
            )
        finally:
            self._is_withdrawn.set()

    async def _carry_out_with_retries(self, order: Order) -> Order:
        """Return the order with its result or failure. A restore retries temporary failures."""
        tries_left = RESTORE_TRIES if order.kind == "restore" else 1
        while True:
            try:
                return await self._work(order)
            except Exception as error:  # noqa: BLE001 - or it would stop the archiver too.
                failure = _failure(error)
                tries_left = tries_left - 1
            if not (failure.is_temporary and tries_left) or self._is_withdrawn.is_set():
                return replace(order, failure=failure)
            self._progress = f"trying again: {failure.what}"
            await self._parts.clock.sleep(RETRY_S)

    async def _work(self, order: Order) -> Order:
        """Make one attempt at the order, and return it with its preview or its staged data."""
        config = self._parts.config
        archive = await own_archive(config, self._parts.node, self._store)
        staging = Staging(config, archive, order, self._parts.clock, self._report)
        if order.kind == "preview":
            is_begun = (await read(self._store, RESTORE_KEY, RestoreRecord))[0] is not None
            # A forward restore is allowed only to an archive that is newer than the nodes.
            if order.goal.is_forward and not is_begun and not await newer_end(self._store, archive):
                raise Rejected("the archive is not newer than the nodes", hint="Try again shortly.")
            return replace(order, preview=await in_thread(staging.preview))
        output = seed_path(self._directory, order.id)
        return replace(order, staged=await in_thread(staging.restore, output))

    def _report(self, message: str) -> None:
        """Note the thread's progress, and stop it by raising if the order has been withdrawn."""
        self._progress = encodable(message)
        if self._is_withdrawn.is_set():
            raise Conflict("the restore was cancelled", hint="Start another one.")


def _failure(error: Exception) -> Failure:
    what = reason_of(error)[:FAILURE_MAX]
    if isinstance(error, OSError):
        return Failure(what=what, hint="Check the node's disk.", is_temporary=True)
    if not isinstance(error, PrimacyError):
        return Failure(
            what=repr(error)[:FAILURE_MAX], hint="This is a bug in primacy.", is_temporary=False
        )
    hint = encodable(error.hint)
    return Failure(what=what, hint=hint, is_temporary=not isinstance(error, Rejected))
