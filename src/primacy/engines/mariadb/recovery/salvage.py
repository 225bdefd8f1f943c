"""Has the server's own applier apply a relay log that it would otherwise discard.

After a restart, the relay log can hold acknowledged commits that no other surviving node has, and
starting a replication thread would delete it. `mariadb-binlog` cannot apply it either, because it
silently drops the rows of a statement that spans two files.

1. The agent reads the event headers to find the complete, unapplied transactions. A log that lacks
   the next transaction is not applied.
2. It copies them into the relay log of a second replication connection, `CHANNEL`, which has no
   receiver and does not use GTIDs to find its place. The copy needs as much free space as those
   transactions, and shrinks as they are applied.
3. It starts that connection's applier, waits for the last GTID, and removes the connection.

That applier never sees a torn event or a part of a transaction. The original files stay until the
node follows a primary, so an interrupted salvage begins again at the applied position.
"""

import os
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import IO

from primacy.engines.mariadb.accounts import replication_account
from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.events import MAGIC
from primacy.engines.mariadb.binlog.transactions import Transaction
from primacy.engines.mariadb.config_file import RELAY_LOG_BYTES_MAX
from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.errors import ALREADY_CHANGED
from primacy.engines.mariadb.observe import Upstream, upstream_of
from primacy.engines.mariadb.recovery.backlog import BacklogReader
from primacy.engines.mariadb.recovery.position_table import changes_only_table, ensuring_table
from primacy.engines.mariadb.server import LocalServer
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.programs import Owner
from primacy.errors import Unavailable
from primacy.runtime.files import new_file, replace_file
from primacy.runtime.threads import to_its_end

CHANNEL = "primacy_salvage"
WAIT_STEP_S = 0.2

_ARTIFICIAL = 0x20
"""The flag of an event that is in no binary log."""
_PLAIN_QUERY = bytes(14)
"""What precedes the text of a statement that has no session state and no database."""
_STEM = f"relay-{CHANNEL}"
_LIST_OF_CHANNELS = "multi-master.info"


class AlreadyChanged(Unavailable):
    """The applier has stopped at a schema change whose effect is already there."""


class Salvage:
    def __init__(self, settings: MariaDbSettings, server: LocalServer) -> None:
        self._settings = settings
        self._server = server

    @property
    def has_begun(self) -> bool:
        return bool(_files(self._settings.layout.data))

    async def apply(self, backlog: BacklogReader, end_text: str) -> None:
        """Return at the GTID position `end_text`. Raises `Unavailable` if the applier stops.

        Cancelling the call does not stop the applier, and the next call waits for it again.
        """
        applier = await self._server.run(_read_applier)
        if applier is None or applier.is_sql_stopped:
            await self.end()
            await self._begin(backlog.unapplied(await self._server.status()))

        def has_arrived(connection: Connection) -> bool:
            wait = "SELECT MASTER_GTID_WAIT(%s, %s)"
            return integer(connection, wait, end_text, WAIT_STEP_S) == 0

        while not await self._server.run(has_arrived):
            applier = await self._server.run(_read_applier)
            if applier is None or applier.is_sql_stopped:
                await self.end()
                raise _failure(applier)

    async def end(self) -> None:
        """Remove the second connection and its files, if there are any."""
        if not self.has_begun:
            return
        if await self._server.run(_read_applier) is not None:
            await self._server.execute(f"STOP SLAVE '{CHANNEL}'", f"RESET SLAVE '{CHANNEL}' ALL")
        await to_its_end(_remove_files, self._settings.layout.data)

    async def _begin(self, unapplied: Iterable[Transaction]) -> None:
        try:
            await to_its_end(self._write_relay_log, unapplied)
        except OSError as error:
            await self.end()
            raise Unavailable(
                f"the relay log cannot be copied: {error}",
                hint="Check the disk and its free space.",
            ) from error
        await self._server.execute(
            *ensuring_table(self._settings),
            f"CHANGE MASTER '{CHANNEL}' TO MASTER_HOST = 'unused.invalid', MASTER_USE_GTID = no,"
            f" MASTER_USER = '{replication_account(self._settings.node)}',"
            f" RELAY_LOG_FILE = '{_STEM}.000001', RELAY_LOG_POS = {len(MAGIC)}",
            "SET GLOBAL relay_log_purge = ON",  # Naming a relay log has switched it off.
            f"START SLAVE '{CHANNEL}' SQL_THREAD",
        )

    def _write_relay_log(self, unapplied: Iterable[Transaction]) -> None:
        """Copy the complete transactions into the relay log of `CHANNEL`, and write its index.

        A new file begins when one is full or the format description changes. The server deletes
        each file that it has applied, which makes room for its own log.
        """
        with self._create("index") as index, ExitStack() as stack:
            file, description, file_number = None, b"", 0
            for each in unapplied:
                if not each.is_complete:
                    break
                is_full = file is not None and file.tell() >= RELAY_LOG_BYTES_MAX
                if file is None or is_full or each.description != description:
                    stack.close()
                    description, file_number = each.description, file_number + 1
                    file = stack.enter_context(self._create(f"{file_number:06}"))
                    file.write(MAGIC + description + _rotation(each))
                    index.write(f"./{_STEM}.{file_number:06}\n".encode())
                file.writelines(_emptied(each) if changes_only_table(each) else each.chunks())

    def _create(self, suffix: str) -> IO[bytes]:
        descriptor = new_file(self._settings.layout.data / f"{_STEM}.{suffix}")
        if owner := self._settings.owner:
            os.fchown(descriptor, *owner)
        return os.fdopen(descriptor, "wb")


def forget_salvage(settings: MariaDbSettings) -> None:
    """Remove an interrupted salvage from a stopped server, since its files were never synced."""
    forget_channels(settings.layout.data, CHANNEL, settings.owner)
    _remove_files(settings.layout.data)


def forget_channels(data: Path, prefix: str, owner: Owner) -> None:
    """Remove the connections whose names begin with `prefix` from a stopped server's list.

    Lines of zeros, which a power failure can leave, are removed too.
    """
    channels = data / _LIST_OF_CHANNELS
    lines = channels.read_bytes().splitlines(keepends=True) if channels.exists() else []
    kept_lines = [line for line in lines if not line.startswith((prefix.encode(), b"\0"))]
    if kept_lines != lines:
        replace_file(channels, kept_lines, owner=owner)


def _failure(applier: Upstream | None) -> Unavailable:
    hint = "Remove the cause. The relay log is kept."
    if applier is None or not applier.sql_error_code:
        return Unavailable("the applier was stopped", hint=hint)
    error_class = AlreadyChanged if applier.sql_error_code in ALREADY_CHANGED else Unavailable
    error = f"ERROR {applier.sql_error_code} ({applier.sql_error})"
    return error_class(f"the applier stopped: {error}", hint=hint)


def _rotation(first: Transaction) -> bytes:
    """Return an event that names the primary's log. A parallel applier crashes without one."""
    body = len(MAGIC).to_bytes(8, "little") + b"binlog.000001"
    origin = first.description, first.gtid.server_id
    return events.new_event(events.ROTATE, body, *origin, _ARTIFICIAL)


def _emptied(transaction: Transaction) -> list[bytes]:
    """Return events with the same GTID that change nothing."""
    origin = transaction.description, transaction.gtid.server_id
    query = _PLAIN_QUERY + (b"DO 0" if transaction.is_standalone else b"COMMIT")
    return [
        events.new_event(events.MARIADB_GTID, transaction.gtid_body, *origin),
        events.new_event(events.QUERY, query, *origin),
    ]


def _files(data: Path) -> list[Path]:
    return list(data.glob(f"*-{CHANNEL}.*"))


def _remove_files(data: Path) -> None:
    for path in _files(data):
        path.unlink(missing_ok=True)


def _read_applier(connection: Connection) -> Upstream | None:
    channels = rows(connection, "SHOW ALL SLAVES STATUS")
    return next((upstream_of(row) for row in channels if row["Connection_name"] == CHANNEL), None)
