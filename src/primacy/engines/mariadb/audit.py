"""Reports lasting conditions of a running server that only an administrator can resolve.

Examples are a stopped applier, a failing `init_connect`, and tables that do not use InnoDB.
`upkeep.py` calls `findings` after each health check, which never waits: it returns what the last
background round has found. Cheap queries run every `EVERY_S`. The *scan* of all tables is spaced
out according to its cost. Names of the form `_of_x` hold or produce the findings about x.

*Versioning* means MariaDB's system-versioned tables. Errors in `NOT_IN_THE_DATA`, such as a
deadlock or a full disk, are those that a new copy of the data would not cure.
"""

import asyncio
import ipaddress
import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from primacy.clock import Clock
from primacy.codes import FindingCode
from primacy.engines.mariadb.accounts import is_own_account
from primacy.engines.mariadb.blockers import waits_for_lock
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.data_checks import NAMES_SHOWN, obstacles
from primacy.engines.mariadb.errors import NOT_IN_THE_DATA
from primacy.engines.mariadb.inexact_logging import of_versioning
from primacy.engines.mariadb.keyless_tables import KeylessTables
from primacy.engines.mariadb.local_objects import read_first_values, read_local_objects
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.sequences.catalog import catalog_of
from primacy.engines.mariadb.server import maintenance_session
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.sites.identity import read_identity
from primacy.errors import PrimacyError
from primacy.model import Finding
from primacy.replication.records import LocalObject
from primacy.runtime.tasks import start_task
from primacy.telemetry import Sink

EVERY_S = 3.0
SCAN_SHARE = 0.01
"""The share of the time that listing the tables may take, which matters if there are many."""
SCAN_REST_MAX_S = 600.0
SCANS_COMPARED = 5
BLOCKED_AFTER_S = 10.0
FAILING_FOR_S = 60.0
"""For how long a failure of `init_connect` is reported."""
LOG_BYTES_MAX = 64 << 10


class Audit:
    """Examines the server in the background."""

    def __init__(self, settings: MariaDbSettings, clock: Clock, events: Sink) -> None:
        self._events = events
        self._settings = settings
        self._clock = clock
        self._session = maintenance_session(settings, "audit", read_s=settings.timing.command_s)
        self._task: asyncio.Task[None] | None = None
        self._due_s = self._scan_due_s = float("-inf")
        self._scans_s = deque([0.0], maxlen=SCANS_COMPARED)
        """The last scans' durations. The shortest shows their cost, since load slows the others."""
        self._applied = (0, 0.0)
        """The applied sequence, and when it was reached."""
        self._log_bytes: int | None = None
        """The size of the server's error log at the last round, or None before the first."""
        self._failed = ("", float("-inf"))
        """The value of `init_connect` that last failed, and when."""
        self._of_server: list[Finding] = []
        self._of_tables: list[Finding] = []
        self._of_versioning: list[Finding] = []
        self._keyless = KeylessTables()
        self._first_values: dict[str, str] = {}
        """MySQL's global variables as first read, against which later changes are recognised."""
        self.local_objects: tuple[LocalObject, ...] = ()
        """The plugins, variables and the like that only this server has, as last read.

        `reset` keeps them, since a successor is compared with them after the server has stopped.
        """

    def reset(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._session.reset()
        self._of_server = []
        self._of_tables = []
        self._of_versioning = []
        self._keyless = KeylessTables()
        self._first_values = {}

    @property
    def _is_stalled(self) -> bool:
        """Whether the applier has had work, and made no progress, for `BLOCKED_AFTER_S`."""
        return self._clock.now_s() - self._applied[1] >= BLOCKED_AFTER_S

    def findings(self, status: Status) -> list[Finding]:
        """Return the last results, and begin another round if one is due."""
        now_s = self._clock.now_s()
        # Restart the stall's timer, unless the applier has work and has not moved.
        if not self._applied[0] == status.applied_sequence < status.received_sequence:
            self._applied = status.applied_sequence, now_s
        if now_s >= self._due_s and (self._task is None or self._task.done()):
            self._due_s = now_s + EVERY_S
            self._task = start_task(self._events, self._examine(status))
        findings = [*self._of_applier(status), *self._of_server]
        if not status.is_read_only:  # Replicas have the same tables.
            findings += self._of_tables + self._of_versioning + self._keyless.findings
        return findings

    async def _examine(self, status: Status) -> None:
        """Run one round: the cheap queries, and the scan if it is due.

        A part that fails keeps its previous findings.
        """
        settings = self._settings
        now_s = self._clock.now_s()
        with suppress(PrimacyError):
            self._of_server = await self._session.run(
                lambda connection: list(self._read(connection, status)),
                within_s=settings.timing.command_s,
            )
        with suppress(PrimacyError, OSError):
            self.local_objects = await self._session.run(
                self._read_local_objects, within_s=settings.timing.command_s
            )
        if status.is_read_only:
            self._keyless = KeylessTables()
        else:
            with suppress(PrimacyError):
                note_changes = partial(self._keyless.note_changes, now_s=now_s)
                await self._session.run(note_changes, within_s=settings.timing.command_s)
        if now_s < self._scan_due_s:
            return
        began_s = self._clock.now_s()
        if not status.is_read_only:
            await self._examine_tables(now_s)
        with suppress(PrimacyError, OSError):
            if settings.dialect.engine == "mariadb":
                fill = catalog_of(settings.layout.data).fill
                await self._session.run(fill, within_s=settings.timing.command_s)
        self._scans_s.append(self._clock.now_s() - began_s)
        self._scan_due_s = began_s + min(min(self._scans_s) / SCAN_SHARE, SCAN_REST_MAX_S)

    async def _examine_tables(self, now_s: float) -> None:
        settings = self._settings
        with suppress(OSError):
            table_obstacles = await asyncio.to_thread(
                obstacles, settings.layout.data, settings.further
            )
            self._of_tables = [
                Finding(
                    "writers",
                    "critical",
                    f"{obstacle.problem}. {self._consequence}",
                    obstacle.remedy,
                    is_problem=True,
                    code=FindingCode.UNSUPPORTED_TABLES,
                )
                for obstacle in table_obstacles
            ]
        with suppress(PrimacyError):
            if settings.dialect.engine == "mariadb":
                within_s = settings.timing.command_s
                self._of_versioning = await self._session.run(of_versioning, within_s=within_s)
        with suppress(PrimacyError):
            list_keyless = partial(self._keyless.list_if_due, now_s=now_s)
            await self._session.run(list_keyless, within_s=settings.timing.command_s)

    def _read_local_objects(self, connection: Connection) -> tuple[LocalObject, ...]:
        self._first_values = self._first_values or read_first_values(connection, self._settings)
        return read_local_objects(connection, self._settings, self._first_values)

    @property
    def _consequence(self) -> str:
        if self._settings.dialect.engine == "mysql":
            return "No node can be copied and no backup can be taken meanwhile"
        return "A crash or a restore can lose their rows"

    def _read(self, connection: Connection, status: Status) -> Iterator[Finding]:
        """Yield the findings about the server's locks, channels, accounts and variables."""
        settings = self._settings
        if self._is_stalled and waits_for_lock(connection):
            yield Finding(
                "database",
                "warning",
                "replication waits for a client's lock. A change of primary would disconnect the"
                " clients of this replica",
                "End the report or backup that holds the lock, or wait for it.",
            )
        yield from self._of_init_connect(str(value(connection, "SELECT @@global.init_connect")))
        # Only a linked site has an identity, and it replicates from other sites on purpose.
        if read_identity(settings.layout.data) is None:
            yield from self._of_channels(connection)
        if settings.dialect.engine != "mysql":
            return
        if not status.is_read_only:  # Replicas have the same accounts.
            yield from _of_accounts(connection, settings)
        if value(connection, "SELECT @@global.offline_mode"):
            remedy = f"Run `SET GLOBAL offline_mode = OFF` on {settings.node}."
            message = "offline_mode is on, so applications cannot connect"
            yield Finding(
                "database",
                "critical",
                message,
                remedy,
                is_problem=True,
                code=FindingCode.LOGINS_FAIL,
            )
        persisted = settings.layout.data / "mysqld-auto.cnf"
        with suppress(OSError):
            if b'"Value"' in persisted.read_bytes():
                yield Finding(
                    "database",
                    "warning",
                    "variables were set with SET PERSIST, but the next start ignores them",
                    f"Put them in [mysql.settings], and run `RESET PERSIST` on {settings.node}.",
                )

    def _of_init_connect(self, statements: str) -> Iterator[Finding]:
        """Report an `init_connect` whose statements have recently failed.

        Only the server's log says that the statements fail, since the agent is exempt.
        """
        log = self._settings.layout.server_log
        now_s = self._clock.now_s()
        with suppress(OSError), log.open("rb") as file:
            start, self._log_bytes = self._log_bytes, file.seek(0, os.SEEK_END)
            if statements and start is not None:
                file.seek(max(start, self._log_bytes - LOG_BYTES_MAX))
                if b"init_connect command failed" in file.read(LOG_BYTES_MAX):
                    self._failed = statements, now_s
        if self._failed[0] == statements and now_s - self._failed[1] < FAILING_FOR_S:
            yield Finding(
                "database",
                "critical",
                "init_connect fails, so applications cannot connect",
                f"Correct it, or run `SET GLOBAL init_connect = ''` on {self._settings.node}.",
                is_problem=True,
                code=FindingCode.LOGINS_FAIL,
            )

    def _of_channels(self, connection: Connection) -> Iterator[Finding]:
        """Report replication from servers outside the cluster."""
        for row in rows(connection, self._settings.dialect.all_channels):
            if is_own_account(str(row.get("Source_User", row.get("Master_User")))):
                continue
            name = str(row.get("Channel_Name", row.get("Connection_name")))
            literal = "'" + name.replace("'", "''") + "'"
            stop = f"STOP SLAVE {literal}"
            reset = f"RESET SLAVE {literal} ALL"
            if "Channel_Name" in row:
                stop = f"STOP REPLICA FOR CHANNEL {literal}"
                reset = f"RESET REPLICA ALL FOR CHANNEL {literal}"
            yield Finding(
                "writers",
                "warning",
                f"it replicates from {row.get('Source_Host', row.get('Master_Host'))}, which is not"
                " part of the cluster. A failover can lose those writes, and no other node takes"
                " the connection over",
                f"When it has served its purpose, run `{stop}` and `{reset}` on"
                f" {self._settings.node}.",
            )

    def _of_applier(self, status: Status) -> Iterator[Finding]:
        upstream, node = status.upstream, self._settings.node
        if upstream is None or not upstream.is_sql_stopped or not is_own_account(upstream.user):
            return
        if upstream.sql_error_code in NOT_IN_THE_DATA:
            yield Finding(
                "database",
                "critical",
                f"its applier stopped with error {upstream.sql_error_code}, which a new copy would"
                " not cure",
                f"Remove the cause, which server.log on {node} names. The agent then resumes.",
                is_problem=True,
                code=FindingCode.REPLICATION_ERROR,
            )
        elif not (upstream.sql_error_code or upstream.is_io_stopped or upstream.is_stopped_by_dump):
            yield Finding(
                "database",
                "warning",
                "its applier was stopped by hand. It still receives the log, which a failover"
                " would have to apply first",
                f"Run `START REPLICA SQL_THREAD` on {node}.",
                is_problem=True,
                code=FindingCode.NOT_APPLYING,
            )


def _of_accounts(connection: Connection, settings: MariaDbSettings) -> Iterator[Finding]:
    """Report accounts that are limited to certain hosts.

    MySQL has no PROXY protocol, so it cannot tell where a router's client comes from.
    """
    limited = rows(
        connection,
        "SELECT User AS user, Host AS host FROM mysql.user WHERE account_locked = 'N'"
        " AND Host NOT IN ('%', '', 'localhost') ORDER BY 1, 2 LIMIT 100",
    )
    hosts = (settings.bind_host, *(each.host for each in settings.peers.values()))
    if all(map(_is_loopback, hosts)):  # Every client is then local, as these accounts require.
        limited = [row for row in limited if not str(row["host"]).startswith(("127.", "::1"))]
    names = [
        f"{row['user']}@{row['host']}" for row in limited if not is_own_account(str(row["user"]))
    ]
    if names:
        yield Finding(
            "address-rules",
            "warning",
            "MySQL sees every client of a router at the database's own address, so these accounts"
            f" admit all such clients or none: {', '.join(names[:NAMES_SHOWN])}",
            "Rename them to USER@'%', and list the clients' networks in router.allow. Close the"
            " database port to other hosts with a firewall.",
        )


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"
