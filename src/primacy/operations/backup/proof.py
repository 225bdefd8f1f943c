"""Each data node's check that it could continue the archive if it became the primary.

A missing mount or a wrong key on a replica would otherwise show only after a failover. So each node
opens the archive, looks for the newest log, and now and then writes an object. It publishes the
result for the doctor, but a failure only once it has happened twice in a row.

While archiving is stalled, the node also checks whether the archive is newer than the cluster's
data. Test restores are another matter; see `prover.py`.
"""

import asyncio
import io
import math
import secrets
from contextlib import suppress

from primacy.backup.archive import LABEL, Archive, check_owner, read_label
from primacy.backup.location import parse_location
from primacy.backup.state import (
    ACCESS_PREFIX,
    OWNER_KEY,
    ArchiveEnd,
    BackupState,
    NodeAccess,
    read_state,
)
from primacy.backup.storage import STAGING
from primacy.coordination.api import Put, Store, Txn
from primacy.errors import NotFound, PrimacyError, Unavailable
from primacy.node.components import Components
from primacy.operations.backup.access import (
    in_thread,
    open_archive,
    passphrase_of,
    reason_of,
    storage_of,
)
from primacy.operations.backup.machines import check_machine
from primacy.operations.backup.newer_archive import newer_end
from primacy.replication.records import encoded

EVERY_S = 20.0
BUCKET_EVERY_S = 1800.0
"""Requests to a bucket cost money, and it has no mount that could fail on one host."""
WRITE_EVERY_S = 600.0
RETRY_FOR_S = 5.0
ANSWER_WITHIN_S = 60.0
"""Calls to a hung network mount never return."""


class AccessProof:
    """Call `refresh` every second or two. It asks the archive only when a check is due."""

    def __init__(self, parts: Components, store: Store) -> None:
        self._parts = parts
        self._store = store
        self._published: NodeAccess | None = None
        self._has_failed = self._was_stalled = False
        """The outcome of the last check, and whether archiving was stalled at that time."""
        self._checked_s = self._written_s = -math.inf
        self._checked_files: list[tuple[int, int]] = []
        self._check: asyncio.Task[None] | None = None

    async def refresh(self) -> None:
        url = self._parts.config.backup.url
        now_s = self._parts.clock.now_s()
        state = await read_state(self._store, is_serializable=True)
        if state is None or state.url != url or state.archived is None:
            return
        is_stalled = state.is_stalled(self._parts.clock.wall_s())
        # `newer` is set while the archive is known to be newer than the nodes.
        is_calm = not is_stalled and not (self._published and self._published.newer)
        files = self._file_versions()
        # A bucket is asked rarely, unless something is wrong or the key or credentials have
        # changed.
        is_rare = is_calm and files == self._checked_files and parse_location(url).bucket
        every_s = BUCKET_EVERY_S if is_rare else EVERY_S
        is_due = now_s - self._checked_s >= every_s or is_stalled != self._was_stalled
        if not self._has_failed and not is_due:
            return
        await check_machine(self._store, url, self._parts.node)  # The check writes an object.
        self._was_stalled = is_stalled
        owner = b"".join(each.value for each in (await self._store.range(OWNER_KEY)).items)
        error = await self._error(state, owner.decode())
        newer = await self._newer_end() if is_stalled and not error else None
        is_first_failure = bool(error) and not self._has_failed
        self._has_failed = bool(error)
        self._checked_s, self._checked_files = now_s, files
        access = NodeAccess(node=self._parts.node, url=url, error=error, newer=newer)
        if access != self._published and not is_first_failure:
            await self._store.txn(Txn(then=(Put(ACCESS_PREFIX + access.node, encoded(access)),)))
            self._published = access

    async def _newer_end(self) -> ArchiveEnd | None:
        """Return the archive's end if it is beyond the cluster's data, or else None."""
        config = self._parts.config
        with suppress(PrimacyError, OSError):
            archive = await in_thread(open_archive, config.backup, config.directory)
            archive.storage.retry_for_s = RETRY_FOR_S
            return await newer_end(self._store, archive)
        return None

    def _file_versions(self) -> list[tuple[int, int]]:
        """Return a value that changes whenever the key file or the credentials file does."""
        config, versions = self._parts.config, []
        for name in filter(None, (config.backup.key_file, config.backup.credentials_file)):
            with suppress(OSError):
                status = (config.directory / name).stat()
                versions.append((status.st_ino, status.st_ctime_ns))
        return versions

    async def _error(self, state: BackupState, owner: str) -> str:
        """Return why the check failed, or nothing. A check that hangs is awaited again."""
        if self._check is None:
            work = in_thread(self._prove, state, owner)
            self._check = asyncio.get_running_loop().create_task(work)
        if not (await asyncio.wait([self._check], timeout=ANSWER_WITHIN_S))[0]:
            return f"the archive has not answered for {ANSWER_WITHIN_S:.0f} s"
        check, self._check = self._check, None
        try:
            check.result()
        except (PrimacyError, OSError) as error:
            return reason_of(error)
        return ""

    def _prove(self, state: BackupState, owner: str) -> None:
        """Raise unless this node can open and write the cluster's archive, with its newest log.

        The key and the credentials are read again each time, as they would be after a failover. The
        archive's label names the one cluster that may write to it, which must be `owner`.
        """
        config = self._parts.config
        now_s = self._parts.clock.now_s()
        storage = storage_of(config.backup, config.directory)
        storage.retry_for_s = RETRY_FOR_S
        if (label := read_label(storage)) is None:
            raise NotFound(f"there is no {LABEL} at {storage.url}", hint="Check the mount.")
        check_owner(label, owner, storage.url)
        archive = Archive(storage, passphrase_of(config.backup, config.directory))
        if not _is_current(archive, state):
            what = f"{storage.url} lacks the newest log, so it is only a copy of the archive"
            raise Unavailable(what, hint="Check the mount.")
        if self._has_failed or now_s - self._written_s >= WRITE_EVERY_S:
            storage.put(probe := STAGING + secrets.token_hex(8), io.BytesIO())
            storage.delete(probe)
            self._written_s = now_s


def _is_current(archive: Archive, state: BackupState) -> bool:
    """Whether the archive has the newest log that the primary has reported.

    The object is asked for by name first, because NFS may answer a listing from its cache.
    """
    if not state.newest_log or state.archived is None:
        return True
    return archive.storage.exists(state.newest_log) or archive.tail().end >= state.archived
