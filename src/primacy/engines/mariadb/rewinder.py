"""Reverses diverged transactions row by row, which avoids copying the whole database.

1. `prepare` checks that the log has all that is needed (`rewind_checks`), and changes nothing.
2. `reverse` undoes the transactions, latest first, and restarts the log at the last shared one.
3. `compare` has the primary run `CHECKSUM TABLE` in a consistent snapshot, whose position
   `BINLOG_GTID_POS` gives. The node replicates to exactly there with `START SLAVE UNTIL`, and
   computes the same checksums. Writes on the primary go on meanwhile.

The node is marked as *torn* from step 2 until the checksums have matched. A torn node can neither
seal nor follow, so an interrupted or wrong rewind ends in a clone. So does one during which a
privileged client writes, because only a clone saves those writes before it removes them.

Only this module and `recovery/xa_recovery` change data with the output of `mariadb-binlog`. On
MySQL, the output of `mysqlbinlog` is only read and saved.
"""

from dataclasses import dataclass

from primacy.engines.api import Diverged
from primacy.engines.mariadb.binlog.reader import undo
from primacy.engines.mariadb.clone import fetch_checksums
from primacy.engines.mariadb.connection import Connection, integer
from primacy.engines.mariadb.diverged import needed_files, read_from
from primacy.engines.mariadb.follower import Follower
from primacy.engines.mariadb.gtid import DOMAIN, before, parse
from primacy.engines.mariadb.replica import Receiver, are_threads_down
from primacy.engines.mariadb.rewind_checks import (
    STILL_WRITTEN_ON,
    check_tables,
    checksums,
    obstacle,
    reset_to,
)
from primacy.engines.mariadb.server import LocalServer, maintenance_session
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import Conflict
from primacy.model import NodeId, Position

COMPARE_S = 120.0
"""The timeout for reading all affected tables, whose size `TABLE_BYTES_MAX` limits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rewind:
    """The plan of a rewind."""

    first_sequence: int
    shared_gtid: str
    """The last transaction that both histories have."""
    log_end: str
    """The end of the log when it was read. A client that writes after that ends the rewind."""
    current_position: Position
    tables: frozenset[str]
    """The tables that the diverged transactions have changed."""


class Rewinder:
    """Rewinds the local server, which must be running, read-only and not replicating."""

    def __init__(
        self,
        settings: MariaDbSettings,
        server: LocalServer,
        receiver: Receiver,
        follower: Follower,
    ) -> None:
        self._settings = settings
        self._server = server
        self._receiver = receiver
        self._follower = follower
        self._session = maintenance_session(settings, "compare", read_s=COMPARE_S)

    async def prepare(self, found: Diverged) -> Rewind:
        """Plan the rewind without changing anything. Raises `Conflict` if it is not safe."""
        status = await self._server.status()
        if not status.is_read_only or status.sends_semi_sync:
            raise Conflict("this server is a primary", hint="Only a replica can be rewound.")
        if status.upstream is not None and not are_threads_down(status.upstream):
            raise Conflict("it is attached to a primary", hint="Its log may still grow.")
        if any(each.domain != DOMAIN for each in status.written):
            raise Conflict(
                "its log has transactions of another gtid_domain_id, whose position would be lost",
                hint="Clone the node.",
            )
        # `parts_at` is the first sequence at which this log differs from the cluster's.
        reading = await read_from(self._settings, found.parts_at - 1)
        shared = [each for each in reading.changes if each.gtid.sequence == found.parts_at - 1]
        lost = [each for each in reading.changes if each.gtid.sequence >= found.parts_at]
        if not shared or not lost:
            raise Conflict(
                f"the log does not have both sides of sequence {found.parts_at}",
                hint="Clone the node.",
            )
        # The log was saved before this start of the server, which may have truncated its end.
        saved_end = parse(found.last).sequence
        server_id = await self._server.run(lambda it: integer(it, "SELECT @@server_id"))
        written = [each.gtid for each in lost if status.author.wrote(each.gtid) and not each.is_own]
        if any(each.sequence > saved_end or each.server_id == server_id for each in written):
            raise Conflict(STILL_WRITTEN_ON, hint="Clone the node.")
        reason = obstacle(lost, reading)
        if reason:
            raise Conflict(
                f"these transactions cannot be reversed: {reason}", hint="Clone the node."
            )
        tables = frozenset(table for each in lost for table in each.tables)

        def check(connection: Connection) -> None:
            check_tables(connection, tables, reading)

        await self._session.run(check, within_s=self._settings.timing.command_s)
        return Rewind(
            first_sequence=found.parts_at,
            shared_gtid=str(shared[-1].gtid),
            log_end=str(lost[-1].gtid),
            current_position=status.position_of(found.parts_at - 1),
            tables=tables,
        )

    async def reverse(self, rewind: Rewind) -> None:
        """Undo the transactions, which leaves the data torn until the rewind is verified.

        Raises `Unavailable` if `mariadb-binlog` or the client fails.
        """
        program = self._settings.installed.binlog
        needed = await needed_files(self._settings, rewind.first_sequence)  # Older ones may expire.
        async with self._receiver.client() as client:
            await undo(program, needed, start=before(rewind.first_sequence), into=client)

        def reset_position(connection: Connection) -> None:
            reset_to(connection, rewind.shared_gtid, log_end=rewind.log_end)

        await self._server.run(reset_position)
        # This makes the agent forget the epoch rows beyond the new end of the log.
        await self._server.exact_status()

    async def compare(self, rewind: Rewind, primary: NodeId) -> None:
        """Replicate to a fixed position and compare the affected tables with the primary's.

        Raises `Conflict` if any differs.
        """
        if not rewind.tables:
            return
        theirs = await fetch_checksums(self._settings, primary, sorted(rewind.tables))
        await self._follower.follow_until(primary, theirs.gtid)

        def query(connection: Connection) -> dict[str, int]:
            return checksums(connection, rewind.tables)

        own = await self._session.run(query, within_s=COMPARE_S)
        different = sorted(each for each in rewind.tables if own[each] != theirs.values.get(each))
        if different:
            raise Conflict(
                f"after the rewind {', '.join(different)} differ(s) from {primary}",
                hint="Clone the node.",
            )
