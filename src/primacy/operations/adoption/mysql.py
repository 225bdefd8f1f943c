"""Adoption of a MySQL server, which is copied over the network with the clone plugin.

Adoption moves a running server, the *source*, into a new cluster. `binlog.py` follows the source
and stops its writes. This module supplies the first copy, which goes into a node's `incoming`
directory, and the statements that are particular to MySQL.
"""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.observe import Upstream
from primacy.engines.mariadb.server import maintenance_session
from primacy.engines.mysql.directory import MySqlDirectory
from primacy.engines.mysql.server import read_upstream
from primacy.engines.seed import Report
from primacy.errors import PrimacyError, Unavailable
from primacy.model import NodeId
from primacy.operations.adoption.binlog import (
    BinlogReplica,
    BinlogSource,
    IncomingServer,
    binlog_adapter,
    connected,
)
from primacy.runtime.files import make_open_folder
from primacy.runtime.threads import to_its_end

CLONE_S = 7 * 86400.0
_POSITION = "SELECT @@global.gtid_executed"


class MySqlSource(BinlogSource):
    """Only a running server can receive a clone, so a temporary empty one is started for it."""

    position_query = _POSITION
    read_only_statement = "SET PERSIST super_read_only = %s"
    password_bytes_max = 32

    async def copy(self, nodes: list[NodeId], backup: Path | None, report: Report) -> None:
        del backup
        node_settings = binlog_adapter(self.config).settings(self.config, nodes[0])
        # The temporary server has a state directory of its own, inside the node's.
        settings = replace(node_settings, state_dir=node_settings.state_dir / "recv")
        server = IncomingServer(settings, MySqlDirectory(settings), self.clock)
        layout = settings.layout
        await _remove_server(server)
        try:
            report("starting a temporary server to receive the copy")
            make_open_folder(layout.root)
            await to_its_end(server.directory.make_empty)
            layout.data.rename(layout.incoming)  # An `IncomingServer` runs on that directory.
            await server.start()
            await self._clone(server, layout.temporary / "copy", report)
            (layout.temporary / "copy").rename(node_settings.layout.incoming)
            await to_its_end(Directory(node_settings).hand_over, node_settings.layout.incoming)
        finally:
            await _remove_server(server)

    def _character_sets(self) -> dict[str, object]:
        """Return the source's character sets, which the receiver of a clone must have too."""
        names = ("character_set_server", "collation_server", "character_set_filesystem")
        with connected(self.url) as connection:
            return {name: value(connection, f"SELECT @@global.{name}") for name in names}

    async def _clone(self, server: IncomingServer, target: Path, report: Report) -> None:
        url = self.url
        for name, each in (await to_its_end(self._character_sets)).items():
            await server.value(f"SET GLOBAL {name} = %s", each)
        await server.value("SET GLOBAL clone_valid_donor_list = %s", f"{url.host}:{url.port}")
        statement = "CLONE INSTANCE FROM %s@%s:%s IDENTIFIED BY %s DATA DIRECTORY = %s"
        if url.ca_file:
            await server.value("SET GLOBAL clone_ssl_ca = %s", url.ca_file)
            statement += " REQUIRE SSL"
        session = maintenance_session(server.settings, "clone", read_s=CLONE_S)
        arguments = (url.user, url.host, url.port, url.password, str(target))
        copying = session.begin(lambda connection: rows(connection, statement, *arguments))
        try:
            # Report the progress every second, while the set of finished tasks is empty.
            while not (await asyncio.wait([copying], timeout=1.0))[0]:
                query = "SELECT SUM(data) DIV 1048576 FROM performance_schema.clone_progress"
                report(f"copied {await server.value(query) or 0} MB")
            await copying
        except PrimacyError as error:
            hint = "The cluster's server needs the same active plugins as the source."
            raise Unavailable(f"cannot clone {url}: {error.what}", hint=hint) from error
        finally:
            copying.cancel()
            session.reset()


async def _remove_server(server: IncomingServer) -> None:
    """Kill and delete the temporary server, which an interrupted command may also have left."""
    server.session.reset()
    await server.process.attach()
    await server.process.kill()
    server.settings.page.unlink(missing_ok=True)
    await to_its_end(shutil.rmtree, server.settings.state_dir, ignore_errors=True)


class MySqlReplica(BinlogReplica):
    """Follows the source with GTID auto-positioning."""

    directory_class = MySqlDirectory
    position_query = _POSITION
    reached_query = "SELECT GTID_SUBSET(%s, @@global.gtid_executed)"
    reset_statements = ("RESET BINARY LOGS AND GTIDS",)
    socket_plugin = "auth_socket"

    def _upstream(self, connection: Connection) -> Upstream | None:
        return read_upstream(connection)

    async def _attach(self) -> None:
        url = self._url
        has_tls = int(bool(self._url.ca_file))
        await self._server.value(
            "CHANGE REPLICATION SOURCE TO SOURCE_HOST = %s, SOURCE_PORT = %s, SOURCE_USER = %s,"
            " SOURCE_PASSWORD = %s, SOURCE_SSL = %s, SOURCE_SSL_VERIFY_SERVER_CERT = %s,"
            " SOURCE_SSL_CA = %s, SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1,"
            " SOURCE_CONNECT_RETRY = 1",
            *(url.host, url.port, url.user, url.password, has_tls, has_tls, url.ca_file),
        )
