"""Adoption of a MariaDB server, which is copied with `mariadb-backup`.

Adoption moves a running server, the *source*, into a new cluster. `binlog.py` follows the source
and stops its writes. This module supplies the first copy, which goes into a node's `incoming`
directory, and the statements that are particular to MariaDB.
"""

import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

from primacy.engines.clone_wire import PIECE_BYTES
from primacy.engines.mariadb.clone import BINLOG_INFO, backup_place, backup_position, prepare_backup
from primacy.engines.mariadb.config_file import ESCAPES
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.data_checks import obstacles, refuse
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.gtid import advanced, parse_list
from primacy.engines.mariadb.imported_tablespaces import DeletedFiles, make_checkpoint
from primacy.engines.mariadb.observe import Upstream, read_upstream
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.programs import running
from primacy.engines.seed import Report, copy_tree
from primacy.model import NodeId
from primacy.node.adapters.mariadb import mariadb_settings
from primacy.operations.adoption.api import Finding
from primacy.operations.adoption.binlog import CHECK_S, BinlogReplica, BinlogSource, connected
from primacy.operations.adoption.binlog_checks import SYSTEM_USERS
from primacy.runtime.threads import to_its_end
from primacy.sqlwire.quoting import backquoted

_UNLOCKED_ACCOUNTS = (
    "SELECT User, Host FROM mysql.global_priv WHERE User NOT RLIKE %s AND User <> %s"
    " AND NOT JSON_CONTAINS(Priv, '{\"is_role\": true}')"
    " AND NOT JSON_CONTAINS(Priv, '{\"account_locked\": true}') ORDER BY 1, 2"
)


class MariaDbSource(BinlogSource):
    """`mariadb-backup` reads the server's files, so other hosts start from a backup of it."""

    position_query = "SELECT @@global.gtid_binlog_pos"
    read_only_statement = "SET GLOBAL read_only = %s"
    password_bytes_max = 96
    _locked = ""
    """The accounts that `make_fence_last` has locked, as SQL."""

    def make_fence_last(self) -> str:
        """Lock the applications' accounts, because MariaDB cannot persist `read_only`."""
        with connected(self.url) as connection:
            own_user = str(value(connection, "SELECT CURRENT_USER()")).rpartition("@")[0]
            accounts = rows(connection, _UNLOCKED_ACCOUNTS, SYSTEM_USERS, own_user)
        self._locked = ", ".join(
            f"{backquoted(it['User'])}@{backquoted(it['Host'])}" for it in accounts
        )
        self._alter_accounts("LOCK")
        return self._locked and (
            "a restart would make the source writable, so its accounts are locked. To undo that,"
            " run there: SET STATEMENT sql_log_bin = 0"
            f" FOR ALTER USER {self._locked} ACCOUNT UNLOCK"
        )

    def unfence(self) -> str:
        state = super().unfence()
        self._alter_accounts("UNLOCK")
        return state

    def _alter_accounts(self, action: str) -> None:
        if self._locked:
            with connected(self.url) as connection:
                rows(connection, "SET SESSION sql_log_bin = 0")  # The copies must not get it.
                rows(connection, f"ALTER USER IF EXISTS {self._locked} ACCOUNT {action}")

    def copy_findings(self, backup: Path | None) -> Iterator[Finding]:
        remedy = (
            "Run `mariadb-backup --backup --target-dir DIR` on the source's host, copy DIR to this"
            " host, and add --backup DIR."
        )
        if backup is None and self._local_directory() is None:
            yield Finding("the source's data directory cannot be read from here", remedy)
        if backup is not None and not any((backup / name).exists() for name in BINLOG_INFO):
            yield Finding(f"{backup} is not a backup with a binary log position", remedy)

    def _local_directory(self) -> str | None:
        """Return the source's data directory, or None unless this process can read it."""
        with connected(self.url) as connection:
            row = rows(connection, "SELECT @@hostname AS host, @@datadir AS data")[0]
        is_here = row["host"] == socket.gethostname() and os.access(f"{row['data']}/mysql", os.R_OK)
        return str(row["data"]) if is_here else None

    async def copy(self, nodes: list[NodeId], backup: Path | None, report: Report) -> None:
        settings = mariadb_settings(self.config, nodes[0])
        incoming = settings.layout.incoming
        if backup is None:
            await self._stream(settings, report)
        else:
            await to_its_end(copy_tree, backup, incoming, report=report)
        # `further` has the server variables that the cluster's configuration adds.
        found = await to_its_end(obstacles, incoming, settings.further)
        refuse(found, "the copy cannot be used")  # A backup can be older than the checked server.
        report("preparing the copy")
        await prepare_backup(settings, incoming)
        await to_its_end(Directory(settings).hand_over, incoming)

    def _make_checkpoint(self) -> None:
        with connected(self.url, CHECK_S) as connection:
            make_checkpoint(connection)

    async def _stream(self, settings: MariaDbSettings, report: Report) -> None:
        """Pipe a backup of the running source into the `incoming` directory."""
        url = self.url
        programs = settings.programs
        login = {"host": url.host, "port": url.port, "user": url.user, "password": url.password}
        login |= {"protocol": "tcp", "datadir": await to_its_end(self._local_directory)}
        if url.ca_file:
            login |= {"ssl-ca": url.ca_file, "ssl-verify-server-cert": 1}
        # A backup can lose a tablespace that was imported since InnoDB's last checkpoint. A new
        # checkpoint avoids that, and `deleted` detects it from the backup's messages.
        await to_its_end(self._make_checkpoint)
        deleted = DeletedFiles()
        escapes = str.maketrans(ESCAPES)
        lines = [f'{name}="{str(each).translate(escapes)}"\n' for name, each in login.items()]
        with tempfile.TemporaryDirectory(dir=settings.state_dir) as scratch:
            options = Path(scratch, "source.cnf")
            await to_its_end(options.write_text, "".join(["[mariadb-backup]\n", *lines]))
            read = [programs.backup, f"--defaults-file={options}", "--backup", "--stream=mbstream"]
            write = [programs.unpack, "-x", "-C", str(settings.layout.incoming)]
            async with (
                running([*read, f"--target-dir={scratch}"], has_output=True) as reader,
                running(write, has_input=True) as writer,
            ):
                reader.on_lines = deleted.feed
                done_bytes = 0
                while piece := await reader.read(PIECE_BYTES):
                    await writer.write(piece)
                    done_bytes += len(piece)
                    report(f"copied {done_bytes >> 20} MB")
                await reader.succeeded()
                await writer.succeeded()
        deleted.check(Path(str(login["datadir"])))


class MariaDbReplica(BinlogReplica):
    """Follows the source from the position that the backup recorded."""

    directory_class = Directory
    position_query = "SELECT @@global.gtid_slave_pos"
    reached_query = "SELECT MASTER_GTID_WAIT(%s, 0) = 0"
    reset_statements = ("RESET MASTER", "SET GLOBAL gtid_slave_pos = ''")
    socket_plugin = "unix_socket"

    def _upstream(self, connection: Connection) -> Upstream | None:
        return read_upstream(connection)

    def _start_position(self, stored: str) -> str:
        """Return the GTID position from which the copy follows the source.

        A backup of a replica with parallel appliers can report less than its data contains. The
        position that is `stored` with the data is exact, unless a loaded dump has replaced it. So
        the reported position is used if the source's log confirms it, and is otherwise advanced to
        the stored one.
        """
        incoming = self._server.settings.layout.incoming
        # `place` is the backup's file and offset in the source's binary log.
        reported, place = backup_position(incoming), backup_place(incoming)
        with connected(self._url) as connection:
            logged = value(connection, "SELECT BINLOG_GTID_POS(%s, %s)", *place)
        is_confirmed = set(parse_list(reported)) <= set(parse_list(str(logged or "")))
        return reported if is_confirmed else advanced(reported, stored)

    async def _attach(self) -> None:
        server = self._server
        url = self._url
        has_tls = int(bool(self._url.ca_file))
        if not await server.value("SELECT @@global.gtid_binlog_pos"):  # Nothing was applied yet.
            stored = str(await server.value(self.position_query))
            position = await to_its_end(self._start_position, stored)
            await server.value("SET GLOBAL gtid_slave_pos = %s", position)
        await server.value(
            "CHANGE MASTER TO MASTER_HOST = %s, MASTER_PORT = %s, MASTER_USER = %s,"
            " MASTER_PASSWORD = %s, MASTER_SSL = %s, MASTER_SSL_VERIFY_SERVER_CERT = %s,"
            " MASTER_SSL_CA = %s, MASTER_USE_GTID = slave_pos, MASTER_CONNECT_RETRY = 1",
            *(url.host, url.port, url.user, url.password, has_tls, has_tls, url.ca_file),
        )
