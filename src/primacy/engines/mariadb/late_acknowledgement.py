"""Acknowledges the commits that a replica received before it began to acknowledge.

The receivers of MariaDB and MySQL never do that. If no other replica acknowledges them, they wait
forever, and at most one more group of commits is sent behind them. A primary takes a request for
its log from a file and offset as the acknowledgement of everything before that place. The agent
therefore makes such a request for the end of the synced relay log.
"""

import struct
from typing import Any

from pymysql.constants.COMMAND import COM_BINLOG_DUMP

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.dialect import Dialect
from primacy.engines.mariadb.observe import Status, available_epochs, semi_sync_counters

_STOP_AT_END = 1
"""A flag of COM_BINLOG_DUMP: do not wait for further events."""


def acknowledge_received(
    primary: Connection, stopped: Status, dialect: Dialect, *, server_id: int
) -> None:
    """Acknowledge what the receiver had read at `stopped`. The connection is useless afterwards.

    A file and offset mean something only in the log of the server that sent them. That is the
    server on this connection if it is still in the epoch of the last received transaction.
    """
    # `stopped` is the replica's status while its receiver is stopped. `read_to` is `file:offset`.
    file, _, offset = stopped.upstream.read_to.rpartition(":") if stopped.upstream else ("", "", "")
    if not file or not int(semi_sync_counters(primary).get("source_wait_sessions", 0)):
        return
    # Make sure that the server is still in that epoch.
    newest_epoch = max((row.epoch for row in available_epochs(primary)), default=None)
    if newest_epoch != stopped.position_of(stopped.received_sequence).epoch:
        return
    # Introduce the connection as a semi-synchronous replica that understands GTIDs.
    rows(
        primary,
        f"SET @rpl_semi_sync_{dialect.replica} = 1, @{dialect.source}_binlog_checksum = 'NONE',"
        " @mariadb_slave_capability = 4",
    )
    driver: Any = primary  # PyMySQL has no public way to send this command.
    request = struct.pack("<IHI", int(offset), _STOP_AT_END, server_id) + file.encode()
    driver._execute_command(COM_BINLOG_DUMP, request)  # noqa: SLF001 - see above.
    driver._read_packet()  # noqa: SLF001 - the first event shows that the request was accepted.
