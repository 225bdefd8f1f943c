"""A MySQL server as the primary. Its commits can wait for any number of acknowledgements.

This class overrides the steps of `mariadb/source.py` that differ. A *sequence* is the number of the
cluster's transactions in the server's GTID set.
"""

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.observe import EpochRow, Status
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mariadb.source import INSERT_EPOCH, SKIPPED_AFTER_RESET, Source
from primacy.engines.mysql.gtids import GtidNotes, parse_set, sequence_of, written_by
from primacy.engines.mysql.server import read_logged
from primacy.errors import Conflict, Rejected


class MySqlSource(Source):
    """The local server in its role as a replication source."""

    def _insert_epoch_row(self, connection: Connection, row: EpochRow) -> int:
        """Write the row that begins an epoch, and return its sequence.

        The server cannot reserve a sequence. If an administrator's write slips in just before the
        row, the epoch begins with that write, which is also this server's.
        """
        if self._read_log_end(connection) >= row.sequence:
            raise Conflict("the log grew while the epoch was starting", hint="Try again.")
        rows(connection, "SET SESSION binlog_format = ROW")
        rows(connection, INSERT_EPOCH, row.epoch, row.node, row.sequence)
        # As a replica, the server may have needed another format than the configured one.
        rows(connection, f"SET GLOBAL binlog_format = {self._settings.binlog_format}")
        return row.sequence

    def _read_log_end(self, connection: Connection) -> int:
        return sequence_of(read_logged(connection))

    async def skip_past(self, before: Status) -> None:
        """After the log was reset, continue beyond every position that it may have had.

        The GTIDs of `before`, and many more of this server's own, are declared as purged.
        """
        earlier_gtids = parse_set(before.logged_text)
        own_uuid = GtidNotes.load(self._settings.layout).uuid
        last_number = written_by(earlier_gtids, own_uuid).count + SKIPPED_AFTER_RESET
        skipped = str(earlier_gtids | parse_set(f"{own_uuid}:1-{last_number}"))

        def query(connection: Connection) -> None:
            rows(connection, "SET SESSION lock_wait_timeout = 1")
            rows(connection, "FLUSH LOCAL TABLES WITH READ LOCK")  # No GTID may be in use.
            missing = parse_set(skipped) - read_logged(connection)
            GtidNotes.update(self._settings.layout, base=skipped)  # No log file records the gap.
            rows(connection, "SET GLOBAL gtid_purged = %s", f"+{missing}")
            rows(connection, "FLUSH LOCAL BINARY LOGS")

        await run_as_maintenance(self._settings, query)

    def _check_acks(self, acks: int) -> None:
        replica_count = len(self._settings.peers) - 1
        if not 0 <= acks <= replica_count:
            raise Rejected(
                f"acks = {acks}: this cluster has {replica_count} replicas",
                hint="Lower acks, or add nodes.",
            )

    async def _set_waiting(self, acks: int) -> None:
        if acks:
            variable = "rpl_semi_sync_source_wait_for_replica_count"
            await self._server.execute(f"SET GLOBAL {variable} = {acks}")
        await super()._set_waiting(acks)
