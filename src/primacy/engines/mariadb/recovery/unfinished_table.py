"""Cleans up after a `CREATE TABLE ... SELECT` that a replica has received only in part.

MariaDB's applier creates the table as soon as that event arrives, and a rollback removes only the
rows. The empty table is therefore dropped. With `OR REPLACE` the old table is gone too, which only
the complete transaction or a new copy can make good. A file records that loss until then.

The drop is not logged, and comes before the node seals or discards its relay log. An old table
without rows cannot be told from the new one. If the primary lacks the transaction that would
replace a lost table, the node is cloned.

A *lost* table is an old one that was dropped in this way. `status.written` has the last GTIDs of
the server's binary log.
"""

import msgspec

from primacy.engines.mariadb.binlog.transactions import Transaction
from primacy.engines.mariadb.connection import Connection, Query, Row, rows, value
from primacy.engines.mariadb.gtid import parse
from primacy.engines.mariadb.observe import Status, unless_missing
from primacy.engines.mariadb.server import maintenance_session
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import Corrupt
from primacy.runtime.files import replace_file, sync_directory
from primacy.runtime.threads import to_its_end
from primacy.sqlwire.table_names import TableName, leading_name

NOTE_NAME = "primacy-lost-table.json"

_FILE_NAME = "SELECT CONVERT(BINARY CONVERT(%s USING filename) USING ascii)"
"""Encodes a name as the server does for its files."""
_STARTING_WITH = (
    "SELECT NAME FROM information_schema.INNODB_SYS_TABLES WHERE LOCATE(BINARY %s, NAME) = 1"
)


class Creation(msgspec.Struct, frozen=True):
    """A transaction that creates a table and then fills it."""

    gtid: str
    table: TableName
    replaces: bool

    def is_in(self, status: Status) -> bool:
        """Whether the server's log has this very transaction."""
        gtid = parse(self.gtid)
        return any(
            (each.domain, each.server_id) == (gtid.domain, gtid.server_id)
            and each.sequence >= gtid.sequence
            for each in status.written
        )

    def is_passed_by(self, status: Status) -> bool:
        """Whether the log has a transaction with its sequence, which may be another one."""
        gtid = parse(self.gtid)
        return any(
            it.domain == gtid.domain and it.sequence >= gtid.sequence for it in status.written
        )


def creation_in(transaction: Transaction | None) -> Creation | None:
    """Describe a transaction if it is a `CREATE TABLE ... SELECT`, or else return None.

    The server writes the text of this statement itself, always in UTF-8.
    """
    if transaction is None or transaction.is_standalone or transaction.statement is None:
        return None
    statement = transaction.statement
    code = statement.head()
    for verb in (["CREATE", "TABLE"], ["CREATE", "OR", "REPLACE", "TABLE"]):
        if [each.keyword for each in code[: len(verb)]] == verb:
            table = leading_name(code[len(verb) :]).within(statement.schema)
            return Creation(str(transaction.gtid), table, replaces="REPLACE" in verb)
    return None


class UnfinishedTable:
    def __init__(self, settings: MariaDbSettings) -> None:
        self._settings = settings
        self._loss_file = settings.layout.data / NOTE_NAME

    @property
    def loss(self) -> Creation | None:
        """The transaction that has dropped a table here without replacing it."""
        try:
            return msgspec.json.decode(self._loss_file.read_bytes(), type=Creation)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError as error:
            raise Corrupt(
                f"{self._loss_file} cannot be read: {error}", hint="The node needs a new copy."
            ) from error

    def forget_loss(self) -> None:
        self._loss_file.unlink(missing_ok=True)
        sync_directory(self._loss_file.parent)

    async def has_begun(self, creation: Creation) -> bool:
        """Whether there is something to `remove`. A table with rows can only be the old one.

        The applier must be stopped, and `creation` must be its next transaction.
        """
        first_row = await self._first_row(creation.table)
        if first_row is None:
            # The table is missing. With OR REPLACE, that is a loss, unless it is recorded already.
            return creation.replaces and self.loss != creation
        return not first_row

    async def remove(self, creation: Creation) -> None:
        """Drop the empty table without logging that, after recording any loss of an old one."""
        if creation.replaces:
            await to_its_end(replace_file, self._loss_file, [msgspec.json.encode(creation)])
        await self._drop(creation.table, is_logged=False)

    async def remove_orphans(self, first: Transaction) -> None:
        """Drop the partitions of a `CREATE TABLE` that recovery has undone only in part.

        `first` is the transaction that the crash may have interrupted. Recovery finds the
        partitions through the `.par` file, which a power failure can have taken.
        """
        code = first.statement.head() if first.statement else []
        if first.statement is None or [each.keyword for each in code[:2]] != ["CREATE", "TABLE"]:
            return
        table = leading_name(code[2:]).within(first.statement.schema)

        def drop(connection: Connection) -> None:
            folder, stem = (str(value(connection, _FILE_NAME, each)) for each in table)
            # With its definition, the table exists, and its partitions are no orphans.
            if (self._settings.layout.data / folder / f"{stem}.frm").exists():
                return
            rows(connection, "SET SESSION sql_log_bin = 0")
            for row in rows(connection, _STARTING_WITH, f"{folder}/{stem}#P#"):
                # The prefix makes the server take the rest as a file's name, without encoding it.
                orphan = TableName(table.schema, f"#mysql50#{str(row['NAME']).partition('/')[2]}")
                rows(connection, f"DROP TABLE IF EXISTS {orphan.quoted}")

        await self.run(drop)

    async def log_loss(self, loss: Creation) -> None:
        """As the new primary, drop a lost table through the log, so that a restore lacks it too."""
        if await self._first_row(loss.table) is None:
            await self._drop(loss.table, is_logged=True)
        await to_its_end(self.forget_loss)

    async def _first_row(self, table: TableName) -> list[Row] | None:
        """Return a list of at most one row, or None if the table does not exist."""
        query = f"SELECT 1 FROM {table.quoted} LIMIT 1"
        return await self.run(lambda connection: unless_missing(lambda: rows(connection, query)))

    async def _drop(self, table: TableName, *, is_logged: bool) -> None:
        def drop(connection: Connection) -> None:
            rows(connection, f"SET SESSION foreign_key_checks = 0, sql_log_bin = {int(is_logged)}")
            rows(connection, f"DROP TABLE IF EXISTS {table.quoted}")

        await self.run(drop)

    async def run[T](self, query: Query[T]) -> T:
        """Run a query with long timeouts.

        After a crash, the server may still be rolling the table's rows back.
        """
        within_s = self._settings.timing.start_s
        session = maintenance_session(self._settings, "unfinished table", read_s=within_s)

        def query_with_long_waits(connection: Connection) -> T:
            waits = "lock_wait_timeout = %s, innodb_lock_wait_timeout = %s"
            rows(connection, f"SET SESSION {waits}", int(within_s), int(within_s))
            return query(connection)

        try:
            return await session.run(query_with_long_waits, within_s=within_s)
        finally:
            session.reset()
