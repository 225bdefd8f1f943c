"""Reads base backups and log from the files of a running SQLite server.

A base backup is the database file, and a chunk is a run of unchanged log records.

This runs outside the server. It opens the files directly, and uses the control socket only to ask
how far the log is acknowledged and where its epochs begin.
"""

import asyncio
import shutil
from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from typing import IO

import apsw

from primacy.engines.archiving import (
    BaseInfo,
    Chunk,
    Fault,
    LogPoint,
    LogPurged,
    Presence,
    Settings,
    SourceDamaged,
)
from primacy.engines.sqlite.backup import checks
from primacy.engines.sqlite.check import find_damage
from primacy.engines.sqlite.client import ControlClient
from primacy.engines.sqlite.control import RoleNow, Shown
from primacy.engines.sqlite.directory import LOG_NAME, database_in
from primacy.engines.sqlite.functions import register_functions
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.engines.sqlite.storage import position
from primacy.engines.sqlite.storage.connection import StorageSettings, open_copy
from primacy.engines.sqlite.storage.failures import is_damage
from primacy.engines.sqlite.storage.file_copy import RESERVE_BYTES
from primacy.errors import Corrupt, Unavailable
from primacy.model import Epoch, Position
from primacy.replication.gtid import GtidSet
from primacy.replication.log.copying import LogCopier
from primacy.replication.log.holds import hold_for_archive
from primacy.replication.log.reader import Purged
from primacy.replication.log.record import Kind, Point, decode
from primacy.replication.log.spans import Span, gtids_of, spans_of
from primacy.runtime.files import DiskFull, free_bytes

CHUNK_BYTES = 8 << 20
_CHECK_DISK = "Check the node's disk."


class SqliteSource:
    """Implements `BackupSource`."""

    can_pause = True

    def __init__(self, settings: SqliteSettings) -> None:
        self._settings = settings
        self._log = settings.layout.data / LOG_NAME
        self._copier = LogCopier(self._log)

    def write_base(self, out: IO[bytes], scratch: Path, archived: int | None = None) -> BaseInfo:
        """Write a checked copy of the database file.

        It is copied to `scratch` first, because the WAL cannot be reset while the database is being
        read, and `out` may be slow.
        """
        del archived
        copy = scratch / "copy"
        try:
            point = self._copy(copy)
        except apsw.Error as error:
            kind = SourceDamaged if is_damage(error) else Unavailable
            raise kind(f"the database cannot be copied: {error}", hint=_CHECK_DISK) from error
        # The user's functions are not loaded here, so a schema that needs them cannot be checked.
        with suppress(Unavailable):
            if damage := asyncio.run(find_damage(copy, StorageSettings())):
                raise SourceDamaged(f"the copy for a backup is damaged: {damage}", hint=_CHECK_DISK)
        gtids = gtids_of(self._spans(), last=point.index)
        with copy.open("rb") as file:
            shutil.copyfileobj(file, out, 1 << 20)
        details = {"gtids": str(gtids), "chain": str(point.chain)}
        return BaseInfo(point.position, details, settings=(self.settings(),))

    def remove_leftovers(self) -> None:
        """Do nothing, because `write_base` creates files only in the scratch directory."""

    def _copy(self, into: Path) -> Point:
        """Copy one snapshot of the database, and return the log position that is stored in it."""
        path = database_in(self._settings.layout.data, self._settings.database)
        into.touch(mode=0o600)
        with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as source:
            source.set_busy_timeout(self._settings.storage.busy_timeout_ms)
            source.execute("BEGIN")
            point = position.read(source)
            needed = source.pragma("page_count") * source.pragma("page_size") + RESERVE_BYTES
            if free_bytes(into.parent) < needed:
                raise DiskFull(
                    f"a base backup needs {needed >> 20} MiB free in {self._settings.state_dir}",
                    hint="Free some space.",
                )
            with closing(open_copy(into)) as target, target.backup("main", source, "main") as copy:
                copy.step()
        return point

    def acknowledged(self) -> Position:
        """Return the primary's applied position, or that of its epoch's first record if later.

        A primary commits a transaction to its file only once it is acknowledged.
        """
        status = self._status()
        # `row` is the index of the epoch's first record, or 0 until that is durable.
        if status.role is not RoleNow.PRIMARY or not status.row:
            raise Unavailable(f"{status.node} is not the primary", hint="Archiving resumes.")
        return max(status.applied.position, Position(status.epoch, status.row))

    def settings(self) -> Settings:
        """The log carries the pragmas of each statement, so a replay needs only the functions."""
        storage = self._settings.storage
        return Settings(libraries=(*storage.functions, *storage.extensions))

    def unlogged_tables(self) -> list[str]:
        return []

    def look_up(self, faults: Sequence[Fault]) -> list[Presence]:
        path = database_in(self._settings.layout.data, self._settings.database)
        storage = self._settings.storage
        try:
            with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as live:
                live.set_busy_timeout(storage.busy_timeout_ms)
                register_functions(live, storage.functions, storage.extensions)
                return checks.look_up(live, faults)
        except (apsw.Error, Corrupt) as error:  # Damage to this file says nothing about a backup.
            raise Unavailable(f"{path} cannot be checked: {error}", hint=_CHECK_DISK) from error

    def position_of(self, text: str) -> tuple[Position, bool]:
        epoch, index = map(int, text.split("/"))
        return Position(Epoch(epoch), index), True

    def epoch_ends(self) -> dict[Epoch, int]:
        return {span.epoch: following.first - 1 for span, following in pairwise(self._spans())}

    def read_log(self, after: Position, until: Position, out: IO[bytes]) -> LogPoint:
        try:
            last = self._copier.copy(after.sequence, until.sequence, out, CHUNK_BYTES)
        except Purged as error:
            raise LogPurged(error.what, hint="A new base backup is needed.") from error
        return LogPoint(last.point.position, last.commit_time_us / 1e6)

    def has_only_heartbeats(self, chunk: Chunk) -> bool:
        return all(header.kind is Kind.HEARTBEAT for header, _ in decode(chunk.data.read()))

    def hold_log(self, after: Position | None) -> None:
        hold_for_archive(self._log, None if after is None else after.sequence)

    def _spans(self) -> list[Span]:
        """Return the primary and first index of each epoch, from the server's GTID set."""
        status = self._status()
        return spans_of(GtidSet.parse(status.position_text), last=status.durable.index)

    def _status(self) -> Shown:
        async def observe() -> Shown:
            client = ControlClient(self._settings.layout.control)
            try:
                return await client.observe(within_s=self._settings.timing.command_s)
            finally:
                client.forget()

        return asyncio.run(observe())
