"""Keeps primacy's accounts working on a running server, and in step with the cluster's nodes.

The replication accounts of old data also get their new passwords here.

A session keeps the global privileges with which it logged in, so one that stays open can undo any
change to the accounts. If it has been killed too, the agent logs in as its operating-system user.
If that fails as well, the server counts as hung, and its next start restores the accounts.

Each server repairs its own accounts without logging it. It first waits for the damage to settle,
so that a dump or a script which drops and recreates them does not run into the repair.

A client's statement that finds such an account on the primary and misses it on a replica, or the
reverse, stops that replica's applier, and the replica is cloned.

Each node has a replication account of its own. A primary *excludes* a node by locking that account,
so that the node cannot acknowledge commits.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import pymysql

from primacy.clock import Clock
from primacy.engines.mariadb.accounts import (
    ADMIN,
    MAINTENANCE,
    PASSWORD_VERSIONS,
    RESTORE_VALIDATION,
    Login,
    account_statements,
    agent_user,
    cleanup_statements,
    node_of_account,
    replication_account,
    write_secrets,
)
from primacy.engines.mariadb.connection import Connection, Row, Session, Target, is_mariadb, rows
from primacy.engines.mariadb.errors import LOCKED, code_of, translated
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status, unless_missing
from primacy.engines.mariadb.server import BLOCKED_COMMIT_S, LocalServer, maintenance_session
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.system_tables import (
    RELOAD_ACCOUNTS,
    missing_tables,
    recreating_statements,
    save_definitions,
)
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.runtime.tasks import start_task

EVERY_S = 1.0
SETTLED_AFTER_S = 2.0
TABLES_SETTLED_AFTER_S = 10.0

_OWN = f"(User IN ('{ADMIN}', '{MAINTENANCE}') OR User LIKE 'primacy\\_repl\\_%')"
_IN_MARIADB = (
    "SELECT User, Host, JSON_REMOVE(Priv, '$.password_last_changed', '$.account_locked',"
    " '$.version_id') AS settings, JSON_VALUE(Priv, '$.password_last_changed') = 0 AS is_expired,"
    " IF(JSON_VALUE(Priv, '$.account_locked') = 1, 'Y', 'N')"
    f" AS account_locked FROM mysql.global_priv WHERE {_OWN}",
    f"SELECT User, Host, Db, Select_priv FROM mysql.db WHERE {_OWN}",
)
"""The queries that read primacy's accounts and grants. The first lists the accounts."""
_IN_MYSQL = (
    f"SELECT * FROM mysql.user WHERE {_OWN}",
    _IN_MARIADB[1],
    f"SELECT User, Host, COUNT(*) FROM mysql.global_grants WHERE {_OWN} GROUP BY User, Host",
)


@dataclass(frozen=True, slots=True)
class _Reading:
    """What the grant tables say about primacy's accounts."""

    missing_tables: tuple[str, ...] = ()
    settings: frozenset[tuple[str, str]] = frozenset()
    """Each row with the name of its account, leaving out what changes in normal operation."""


def nodes_with_accounts(connection: Connection) -> set[NodeId]:
    """Return the nodes that have a replication account, including removed nodes."""
    found = rows(connection, (_IN_MARIADB if is_mariadb(connection) else _IN_MYSQL)[0])
    names = (str(row["User"]) for row in found if row["Host"] == "%")
    return set(filter(None, map(node_of_account, names)))


class AccountRepair:
    """Watches the accounts in the background."""

    def __init__(
        self, settings: MariaDbSettings, server: LocalServer, clock: Clock, notices: Notices
    ) -> None:
        self._settings = settings
        self._server = server
        self._clock = clock
        self._notices = notices
        self._session = maintenance_session(
            settings, "accounts", read_s=BLOCKED_COMMIT_S, keeps_waiting=True
        )
        self._task: asyncio.Task[None] | None = None
        self._checked_s = float("-inf")
        self._wanted_before: tuple[frozenset[NodeId], int] | None = None
        """What `_wanted` returned before the last repair."""
        self._good: _Reading | None = None
        """The reading after the last repair."""
        self._damage: tuple[_Reading, float, int] | None = None
        """A different reading, with the time and the received sequence when it was first seen."""

    def reset(self) -> None:
        """Forget the server, which has stopped or is about to start."""
        if self._task is not None:
            self._task.cancel()
        self._session.reset()
        self._good = self._damage = None

    def watch(self, status: Status) -> None:
        """Begin a check if one is due."""
        now_s = self._clock.now_s()
        if now_s - self._checked_s >= EVERY_S and (self._task is None or self._task.done()):
            self._checked_s = now_s
            self._task = start_task(self._notices.events, self._check(status))

    async def repair_now(self, reason: str) -> bool:
        """Repair the accounts after a refused login or statement. Return whether that worked."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=self._settings.timing.health_s)
        if not await self._repair():
            return False
        self._report(f"the server refused the agent ({reason})")
        return True

    async def _check(self, status: Status) -> None:
        """Read the accounts, and repair them if necessary. The cases, in order:

        - A grant table is locked: wait for the next check.
        - This is the first check, the nodes or passwords have changed, or an excluded node is not
          locked out: repair at once, unless a grant table is missing.
        - The reading equals the one after the last repair: all is well.
        - Otherwise someone has changed them: repair and report once the damage has settled.

        `status` is the server's state at the last health check.
        """
        try:
            reading = await self._session.run(self._try_read, within_s=self._within_s)
        except PrimacyError:
            reading = _Reading()  # The session was lost, or cannot log in again.
        if reading is None:
            return
        good = self._good
        # `locked_nodes` are those that should be locked out, and `excluded` those that are.
        has_unlocked_nodes = not status.is_read_only and self._server.locked_nodes - status.excluded
        is_due = good is None or self._wanted() != self._wanted_before or has_unlocked_nodes
        is_primary = not status.is_read_only
        if is_due and not reading.missing_tables:
            # A replica's applier may be about to delete the same rows, and would then stop.
            may_delete = is_primary or self._is_settled(reading, status)
            await self._repair(is_primary=is_primary, may_delete=may_delete)
        elif reading == good:
            self._damage = None
        elif self._is_settled(reading, status):
            if not await self._repair(reading.missing_tables, is_primary=is_primary):
                return
            if reading.missing_tables:
                self._report_tables(reading.missing_tables)
            elif good is not None and self._good != reading:
                names = sorted({name for name, _ in good.settings ^ reading.settings})
                self._report(f"{', '.join(names)} had been changed or dropped")

    @property
    def _within_s(self) -> float:
        return self._settings.timing.command_s

    def _wanted(self) -> tuple[frozenset[NodeId], int]:
        """Return the nodes that need an account, and the version of their passwords."""
        return frozenset(self._settings.peers), PASSWORD_VERSIONS[0]

    def _is_settled(self, reading: _Reading, status: Status) -> bool:
        """Return whether the damage has lasted, and what had been received by then is applied."""
        now_s = self._clock.now_s()
        if self._damage is None or self._damage[0] != reading:
            self._damage = reading, now_s, status.received_sequence
        _, since_s, received = self._damage
        after_s = TABLES_SETTLED_AFTER_S if reading.missing_tables else SETTLED_AFTER_S
        is_applying = status.upstream is not None and not status.upstream.is_sql_stopped
        is_behind = is_applying and status.applied_sequence < received
        # A delayed replica is always behind, so it does not wait for its applier.
        return now_s - since_s >= after_s and not (is_behind and not self._settings.delay_s)

    async def _repair(
        self, missing: tuple[str, ...] = (), *, is_primary: bool = False, may_delete: bool = True
    ) -> bool:
        """Restore the accounts, and return whether that worked. `missing` names dropped tables.

        It tries the open session first, and then a login as the agent's operating-system user.
        """
        wanted = self._wanted()

        def is_excluded(node: NodeId) -> bool:
            return is_primary and node in self._server.locked_nodes

        def query(connection: Connection) -> _Reading | None:
            try:
                _restore(
                    connection,
                    self._settings,
                    is_excluded,
                    creates_tables=bool(missing),
                    may_delete=may_delete,
                )
                return self._read(connection)
            except pymysql.MySQLError as error:
                if not connection.open:
                    raise
                if code_of(error) in LOCKED:
                    return None
                raise translated(error) from error  # As this class, it keeps the connection.

        operator = Target(
            login=Login(agent_user(), ""),
            where=self._settings.layout.socket,
            connect_s=self._settings.timing.connect_s,
            read_s=self._within_s,
        )
        fallback = Session("accounts", operator)
        try:
            for session in (self._session, fallback):
                with suppress(PrimacyError):
                    if (reading := await session.run(query, within_s=self._within_s)) is None:
                        return False
                    if session is fallback:  # The first session may have lost its privileges.
                        self._session.reset()
                    self._good = reading
                    self._damage = None
                    self._wanted_before = wanted
                    return True
        finally:
            fallback.reset()
        return False

    def _try_read(self, connection: Connection) -> _Reading | None:
        """Return None if a table is locked or altered. An error would close the connection."""
        try:
            return self._read(connection)
        except pymysql.MySQLError:
            if not connection.open:
                raise
            return None

    def _read(self, connection: Connection) -> _Reading:
        rows(connection, "SET SESSION lock_wait_timeout = 0")
        queries = _IN_MARIADB if is_mariadb(connection) else _IN_MYSQL
        found = unless_missing(lambda: [row for each in queries for row in rows(connection, each)])
        if missing := missing_tables(connection, self._settings):
            return _Reading(missing_tables=tuple(missing))
        return _Reading(settings=frozenset(map(_stable_attributes, found or ())))

    def _report(self, what: str) -> None:
        self._notices.add_event(
            "accounts-repaired",
            f"{what}; the agent restored its accounts",
            remedy="Leave the accounts whose names begin with primacy_ out of your scripts.",
        )

    def _report_tables(self, names: tuple[str, ...]) -> None:
        self._notices.add_event(
            "system-tables-recreated",
            f"{', '.join(f'mysql.{name}' for name in names)} had been dropped and is now empty",
            remedy=RELOAD_ACCOUNTS,
        )


def _stable_attributes(row: Row) -> tuple[str, str]:
    """Return a row's account, and its values except those that change in normal operation."""
    name = str(row["User"])
    changing = ("password_last_changed", "account_locked" if node_of_account(name) else "")
    return name, repr([each for column, each in row.items() if column not in changing])


def _restore(
    connection: Connection,
    settings: MariaDbSettings,
    is_excluded: Callable[[NodeId], bool],
    *,
    creates_tables: bool,
    may_delete: bool,
) -> None:
    """Create or correct all accounts, and lock those of excluded and removed nodes.

    If that fails, `may_delete` allows a second attempt after deleting leftover grants.

    It also saves the grant tables' definitions, from which `creates_tables` recreates dropped ones,
    and writes the node's file of passwords.
    """
    rows(connection, "SET SESSION sql_log_bin = 0, lock_wait_timeout = 0")
    for statement in recreating_statements(settings) if creates_tables else ():
        rows(connection, statement)
    try:
        for statement in account_statements(settings):
            rows(connection, statement)
    except pymysql.MySQLError as error:
        if connection.open and settings.dialect.engine == "mariadb":
            rows(connection, RESTORE_VALIDATION)
        if not (connection.open and may_delete) or code_of(error) in LOCKED:
            raise
        # The tables were edited directly, and the server still has the former accounts in memory.
        for statement in (*cleanup_statements(settings), *account_statements(settings)):
            rows(connection, statement)
    for node in sorted(nodes_with_accounts(connection)):
        # This is decided only now, because the node may have been admitted during the repair.
        if node not in settings.peers or is_excluded(node):
            rows(connection, "ALTER USER %s@'%%' ACCOUNT LOCK", replication_account(node))
    with suppress(OSError):
        save_definitions(connection, settings)
        version = PASSWORD_VERSIONS[0]
        write_secrets(settings.layout.secrets, settings.cluster_secret, settings.node, version)
