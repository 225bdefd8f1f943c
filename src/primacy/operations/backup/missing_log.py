"""Fetches log that the primary lacks, for example after a clone, from a replica that has it.

The primary puts a request for one chunk into the store. One replica takes it and uploads the chunk
under a temporary name, and the primary moves it into the archived log. So the primary remains the
only writer of the log, and a replica that answers too late changes nothing.
"""

import secrets
from typing import IO

import msgspec
from msgspec.structs import replace

from primacy.backup.catalog import Head
from primacy.backup.state import PREFIX
from primacy.backup.storage import STAGING, spool
from primacy.backup.writing import LogArchiver, chunk_pieces
from primacy.coordination.api import Delete, Put, Store, Txn, unchanged
from primacy.coordination.records import read
from primacy.engines.archiving import BackupSource, LogPoint, LogPurged
from primacy.errors import Conflict
from primacy.model import Epoch, NodeId, Position, Revision
from primacy.node.components import Components
from primacy.operations.backup.access import in_thread, own_archive
from primacy.operations.backup.base_job import node_statuses
from primacy.operations.backup.engines import backup_adapter
from primacy.replication.records import encoded

REQUEST_KEY = PREFIX + "missing-log"
POLL_S = 0.1
ANSWER_WITHIN_S = 60.0
UPLOAD_WITHIN_S = 600.0


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """Asks for the chunk that follows `head.end`, as the object `name`."""

    name: str
    head: Head
    """The primary's account of the history, and of where the archived log ends."""
    until: Position
    candidates: frozenset[NodeId]
    """The replicas that may still have the chunk."""
    is_uploading: bool = False
    uploaded: LogPoint | None = None
    """The end of the chunk, once it has been uploaded."""


async def fetch_chunk(parts: Components, store: Store, log: LogArchiver, until: Position) -> bool:
    """Archive the next chunk from a replica. Return False if none supplies it in time."""
    name = STAGING + secrets.token_hex(8)
    began_s = parts.clock.now_s()
    replicas = frozenset(parts.config.data_nodes) - {parts.node}
    new_request = Request(name=name, head=log.head, until=until, candidates=replicas)
    await store.txn(Txn(then=(Put(REQUEST_KEY, encoded(new_request)),)))
    while True:
        request, revision = await read(store, REQUEST_KEY, Request)
        if request is None or request.name != name:
            raise Conflict("another primary is requesting log", hint="Archiving resumes.")
        limit_s = UPLOAD_WITHIN_S if request.is_uploading else ANSWER_WITHIN_S
        if request.uploaded or not request.candidates or parts.clock.now_s() - began_s > limit_s:
            break
        await parts.clock.sleep(POLL_S)
    await store.txn(Txn((unchanged(REQUEST_KEY, revision),), (Delete(REQUEST_KEY),)))
    if request.uploaded:
        await in_thread(log.adopt, name, request.uploaded)
    return request.uploaded is not None


class LogSupplier:
    """A replica's side of the exchange."""

    def __init__(self, parts: Components, store: Store) -> None:
        self._config = parts.config
        self._node = parts.node
        self._store = store
        self._sources: dict[Epoch, BackupSource] = {}

    async def answer(self) -> None:
        """Upload the requested chunk if this node has it, or withdraw if its log was purged."""
        request, revision = await read(self._store, REQUEST_KEY, Request)
        if request is None or request.is_uploading or self._node not in request.candidates:
            return
        status = (await node_statuses(self._store)).get(self._node)
        head = request.head
        if status is None or status.applied <= head.end or not head.contains(status.applied):
            return  # This node must first catch up, or remove a discarded tail.
        source = self._source(head.epoch)
        until = min(status.applied, request.until)
        with spool() as file:
            try:
                point = await in_thread(source.read_log, head.end, until, file)
            except LogPurged:
                others = request.candidates - {self._node}
                await self._update(revision, replace(request, candidates=others))
                return
            if point.position.sequence > head.end.sequence:
                await self._upload(revision, request, point, file)

    async def _upload(
        self, revision: Revision, request: Request, point: LogPoint, file: IO[bytes]
    ) -> None:
        archive = await own_archive(self._config, self._node, self._store)
        if (mod := await self._update(revision, replace(request, is_uploading=True))) is None:
            return
        try:
            pieces = chunk_pieces(request.head.end, point.position, file)
            await in_thread(archive.write, request.name, pieces)
            request = replace(request, is_uploading=True, uploaded=point)
        finally:
            await self._update(mod, request)  # After a failure, this reopens the request.

    async def _update(self, revision: Revision, request: Request) -> Revision | None:
        """Replace the request and return its new revision, or None if it changed meanwhile."""
        put = Put(REQUEST_KEY, encoded(request))
        result = await self._store.txn(Txn((unchanged(REQUEST_KEY, revision),), (put,)))
        return result.revision if result.is_success else None

    def _source(self, epoch: Epoch) -> BackupSource:
        """Return the reader of this node's log, which is a new one in each epoch.

        A reader remembers its place in the log files, which a failover can rewrite.
        """
        if epoch not in self._sources:
            adapter = backup_adapter(self._config.cluster.engine)
            self._sources = {epoch: adapter.backup_source(self._config, self._node)}
        return self._sources[epoch]
