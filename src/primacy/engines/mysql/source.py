"""A MySQL server as the primary. Its commits can wait for any number of acknowledgements."""

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.observe import EpochRow
from primacy.engines.mariadb.source import INSERT_EPOCH, Source
from primacy.engines.mysql.gtids import sequence_of
from primacy.engines.mysql.server import read_logged
from primacy.errors import Conflict, Rejected


class MySqlSource(Source):
    """The local server in its role as a replication source."""

    def _insert_epoch_row(self, connection: Connection, row: EpochRow) -> int:
        """The server cannot reserve a sequence. If an administrator's write slips in just before
        the row, the epoch begins with that write, which is also this server's."""
        if self._read_log_end(connection) >= row.sequence:
            raise Conflict("the log grew while the epoch was starting", hint="Try again.")
        rows(connection, "SET SESSION binlog_format = ROW")
        rows(connection, INSERT_EPOCH, row.epoch, row.node, row.sequence)
        rows(connection, f"SET GLOBAL binlog_format = {self._settings.binlog_format}")
        return row.sequence

    def _read_log_end(self, connection: Connection) -> int:
        return sequence_of(read_logged(connection))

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
