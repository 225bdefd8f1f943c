"""Removes the GTIDs of statements such as FLUSH PRIVILEGES from a MySQL replica.

Such a statement changes no data, but gets a GTID of the replica's own, which the primary lacks. It
is then *errant*, and the node would have to be cloned. The base class decides when to examine the
log. This class supplies MySQL's two steps.
"""

import asyncio

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.harmless_writes import HarmlessWrites, end_log_readers
from primacy.engines.mariadb.observe import Status
from primacy.engines.mysql.gtids import GtidNotes, parse_set, sequence_of
from primacy.engines.mysql.logs import read_tail, set_of
from primacy.engines.mysql.server import read_status


class MySqlHarmlessWrites(HarmlessWrites):
    """Restarts the replica's binary log without its own transactions, if they changed no data."""

    async def _are_harmless(self, status: Status) -> bool:
        """Whether the log has every errant transaction, and none of them changes data."""
        errant = parse_set(status.errant_text)
        # Read back to a file before which there is no errant GTID.
        tail = await asyncio.to_thread(
            read_tail, self._settings, lambda before: not before & errant, lambda it: it in errant
        )
        return errant <= set_of(each for each in tail.changes if each.is_idle)

    def _restart_log(self, connection: Connection, examined: Status) -> int:
        """Replace the binary log with an empty one whose `gtid_purged` lacks the errant GTIDs.

        Return its sequence, or 0 if more has been written since `examined`.
        """
        rows(connection, "STOP REPLICA SQL_THREAD")
        rows(connection, "FLUSH LOCAL TABLES WITH READ LOCK")
        status = read_status(connection, self._settings)
        kept = status.logged - status.errant_set
        is_unchanged = status.errant == examined.errant
        if is_unchanged:
            end_log_readers(connection)
            # The agent records where the log begins, since no log file will show that.
            GtidNotes.update(self._settings.layout, base=str(kept))
            rows(connection, "RESET BINARY LOGS AND GTIDS")
            rows(connection, "SET GLOBAL gtid_purged = %s", str(kept))
        rows(connection, "UNLOCK TABLES")
        rows(connection, "START REPLICA SQL_THREAD")
        return sequence_of(kept) if is_unchanged else 0
