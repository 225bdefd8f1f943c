"""Reads from this node's server what a client's own account may not see.

The router beside the database logs in as `primacy_admin`, and answers for all routers. It reads
stored code, MySQL's user variables, temporary tables and locks, a transaction's isolation level,
and whether any account needs a certificate.

Each `SharedReadings` lets the sessions that ask at the same time share one query. Its key is None
where there is only one thing to read. Results for all connections are keyed by connection ID.

The *inventory* describes the server's stored code, unknown functions and sequences. A `Count` has a
lower bound, and says whether that is exact.
"""

import asyncio
import hashlib
import re
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import assert_never

import pymysql

from primacy.clock import Clock
from primacy.engines.mariadb.accounts import ADMIN, login
from primacy.engines.mariadb.blockers import kill
from primacy.engines.mariadb.connection import (
    Connection,
    Query,
    Session,
    Target,
    integer,
    is_mariadb,
    rows,
    value,
)
from primacy.engines.mariadb.settings import Layout
from primacy.errors import PrimacyError
from primacy.routing.moving.mode import AUXILIARY_S
from primacy.routing.moving.mysql import catalog, questions, stored_code
from primacy.routing.moving.mysql.code import folded, quoted
from primacy.routing.moving.mysql.effects import CALLED
from primacy.routing.moving.mysql.stored_code import Code, Inventory, Source
from primacy.routing.moving.shared import SharedReadings
from primacy.runtime.wait import wait_until
from primacy.sqlwire.shards import FENCE_TABLE, GUARDED_NAMES_TABLE

SEQUENCES_MAX = 50
TRANSACTIONS_CACHED_S = 0.11
"""InnoDB renews its list of transactions only if nobody has read it for a tenth of a second."""
TRANSACTIONS_WAIT_S = 3.0
"""How long to wait for a new list. A monitor that reads it all the time keeps it stale."""

_VARIABLES = """
SELECT processlist_id AS id, variable_name AS name FROM performance_schema.threads
LEFT JOIN performance_schema.user_variables_by_thread USING (thread_id)
"""
_LOCKS = """
SELECT processlist_id AS id FROM performance_schema.metadata_locks
JOIN performance_schema.threads ON thread_id = owner_thread_id
WHERE object_type = 'USER LEVEL LOCK' AND lock_status = 'GRANTED'
"""
_SOURCES = """
SELECT routine_type AS kind, routine_schema AS db, routine_name AS name, routine_name AS subject,
  sql_mode AS mode, routine_definition AS body FROM information_schema.routines
""", """
SELECT 'TRIGGER' AS kind, trigger_schema AS db, trigger_name AS name, event_object_table AS subject,
  sql_mode AS mode, action_statement AS body FROM information_schema.triggers
""", """
SELECT 'VIEW' AS kind, table_schema AS db, table_name AS name, table_name AS subject, '' AS mode,
  view_definition AS body FROM information_schema.views WHERE table_schema <> 'sys'
"""  # fmt: skip
_SEQUENCES = """
SELECT table_schema AS db, table_name AS name FROM information_schema.tables
WHERE table_type = 'SEQUENCE'
AND table_schema NOT IN ('sys', 'mysql', 'information_schema', 'performance_schema')
"""
_FUNCTIONS_OF_MARIADB = """
SELECT `function` AS name FROM information_schema.sql_functions
""", "SELECT name FROM mysql.func"  # fmt: skip
_FUNCTIONS_OF_MYSQL = """
SELECT topic.name FROM mysql.help_topic topic JOIN mysql.help_category kind USING (help_category_id)
WHERE kind.name REGEXP 'Function|XML|GTID'
""", "SELECT udf_name AS name FROM performance_schema.user_defined_functions"  # fmt: skip
_FUNCTION_TOPIC = re.compile(rb"(\w+)(?:\(\)| function)?")
"""MySQL lists its functions only as help topics, such as `abs`, `uuid()` or `if function`."""
_TEMPORARY_TABLE = re.compile(rb"#sql[0-9a-f]+_([0-9a-f]+)_[0-9a-f]+")
"""MySQL names one after its process, its connection and a serial number."""


class Inspector:
    """Logs in like the agent, through the server's socket, and only while it is asked."""

    def __init__(self, state_dir: Path, secret: bytes) -> None:
        self._target = Target(
            login=login(secret, ADMIN),
            where=Layout(state_dir.absolute()).socket,
            connect_s=AUXILIARY_S,
            read_s=AUXILIARY_S,
        )
        self._inventory: SharedReadings[Inventory] = SharedReadings()
        self._variables: SharedReadings[dict[object, list[bytes]]] = SharedReadings()
        self._counts: SharedReadings[Counter[object] | None] = SharedReadings()
        self._levels: SharedReadings[dict[object, bytes]] = SharedReadings()
        self._answers: SharedReadings[questions.Answer] = SharedReadings()
        self._certified: SharedReadings[questions.Count] = SharedReadings()
        self._ending = asyncio.Lock()
        """A full server has room for only one more connection."""
        self._analysed: dict[bytes, Code] = {}
        """By the digest of its source, so that only changed code is read again."""

    async def answer(self, question: questions.ServerQuestion, clock: Clock) -> questions.Answer:
        """Answer a router's question. Raises `ConnectionError` if the server cannot be read."""
        match question:
            case questions.ListVariables(connection_id):
                known = await self._variables.get(None, partial(self._run, _read_variables), clock)
                names = known.get(connection_id)
                return questions.Variables(None if names is None else tuple(names))
            case questions.ReadInventory():
                read = partial(self._run, self._read_inventory)
                return await self._inventory.get(None, read, clock)
            case questions.CountTemporaryTables(connection_id):
                counts = await self._counts.get("tables", partial(self._run, _count_tables), clock)
                return questions.Count(counts[connection_id] if counts else 0, counts is not None)
            case questions.CountLocks():
                return await self._count_locks(question, clock)
            case questions.ReadIsolation(connection_id):
                levels = await self._levels.get(None, partial(self._read_levels, clock), clock)
                return questions.Text(levels.get(connection_id, b""))
            case questions.CountCertifiedAccounts():
                count_accounts = partial(self._run, _count_certified)
                return await self._certified.get(None, count_accounts, clock, age_s=1.0)
            case questions.ReadGuardedNames():
                return await self._answers.get("guarded", partial(self._run, _read_guarded), clock)
            case questions.CheckServer():
                return await self._answers.get(None, partial(self._run, _check), clock)
            case questions.EndConnection(connection_id):
                async with self._ending:
                    await self._run(partial(kill, thread=connection_id))
                return questions.Running()
            case _:
                assert_never(question)

    async def _count_locks(self, question: questions.CountLocks, clock: Clock) -> questions.Count:
        counts = await self._counts.get("locks", partial(self._run, _count_locks), clock)
        if counts is not None:
            return questions.Count(counts[question.connection_id], is_exact=True)
        return await self._run(partial(_try_locks, question))

    async def _run[T](self, query: Query[T]) -> T:
        session = Session("router", self._target)
        try:
            return await session.run(query, within_s=AUXILIARY_S)
        except (PrimacyError, pymysql.MySQLError) as error:
            raise ConnectionRefusedError(str(error)) from None
        finally:
            session.reset()

    async def _read_levels(self, clock: Clock) -> dict[object, bytes]:
        read = partial(self._run, _read_levels)
        return await wait_until(
            read, clock, within_s=TRANSACTIONS_WAIT_S, every_s=TRANSACTIONS_CACHED_S
        )

    def _read_inventory(self, connection: Connection) -> Inventory:
        engine = "mariadb" if is_mariadb(connection) else "mysql"
        analysed = {}
        for source in _sources(connection):
            digest = hashlib.sha256(repr(source).encode()).digest()
            analysed[digest] = self._analysed.get(digest) or stored_code.code_of(source, engine)
        self._analysed = analysed
        unknown = frozenset(
            name + CALLED for name in functions(connection) - catalog.FUNCTIONS.keys()
        )
        mode = _encoded(value(connection, "SELECT @@global.sql_mode"))
        return Inventory(
            code=stored_code.relevant(analysed.values(), unknown),
            unknown_functions=unknown,
            sequences=_sequences(connection) if engine == "mariadb" else {},
            has_ansi_quotes=engine == "mysql" and b"ANSI_QUOTES" in mode,
        )


def functions(connection: Connection) -> set[bytes]:
    """Return the built-in and loadable functions, as far as the server lists them."""
    queries = _FUNCTIONS_OF_MARIADB if is_mariadb(connection) else _FUNCTIONS_OF_MYSQL
    listed = (_encoded(row["name"]).lower() for query in queries for row in rows(connection, query))
    return {topic[1] for name in listed if (topic := _FUNCTION_TOPIC.fullmatch(name))}


def _sources(connection: Connection) -> Iterator[Source]:
    for query in _SOURCES:
        for row in rows(connection, query):
            parts = (_encoded(row[key]) for key in ("db", "name", "subject", "mode", "body"))
            yield Source(_encoded(row["kind"]).decode(), *parts)


def _sequences(connection: Connection) -> dict[bytes, tuple[bytes, ...]]:
    names: dict[bytes, list[bytes]] = {}
    for row in rows(connection, _SEQUENCES):
        names.setdefault(_encoded(row["db"]), []).append(_encoded(row["name"]))
    return {database: tuple(own[:SEQUENCES_MAX]) for database, own in names.items()}


def _check(_connection: Connection) -> questions.Running:
    """Confirm that the server runs. The login that precedes this call is the whole check."""
    return questions.Running()


def _read_guarded(connection: Connection) -> questions.GuardedNames:
    """A database with a fence is a shard, and may soon get a list even if it has none."""
    having = "SELECT table_schema AS db FROM information_schema.tables WHERE table_name = '{}'"
    found: dict[bytes, dict[bytes, tuple[bool, str]]] = {
        folded(_encoded(row["db"])): {} for row in rows(connection, having.format(FENCE_TABLE))
    }
    for row in rows(connection, having.format(GUARDED_NAMES_TABLE)) if found else ():
        database = _encoded(row["db"])
        table = f"{quoted(database).decode()}.{GUARDED_NAMES_TABLE}"
        for each in rows(connection, f"SELECT * FROM {table} ORDER BY is_readable DESC"):
            verdict = bool(each["is_readable"]), _encoded(each["message"]).decode()
            found.setdefault(folded(database), {})[folded(_encoded(each["name"]))] = verdict
    return questions.GuardedNames(found)


def _read_variables(connection: Connection) -> dict[object, list[bytes]]:
    variables: dict[object, list[bytes]] = {}
    for row in rows(connection, _VARIABLES):
        names = variables.setdefault(row["id"], [])
        if row["name"] is not None:
            names.append(_encoded(row["name"]))
    return variables


def _own_id(connection: Connection) -> object:
    return integer(connection, "SELECT CONNECTION_ID()")


def _count_tables(connection: Connection) -> Counter[object] | None:
    """Count MySQL's temporary tables by connection, or return None if that is not reliable.

    Only InnoDB lists them, so the other storage engines must be disabled. A table that is created
    here must appear in the list, which proves that the names are understood.
    """
    disabled = value(connection, "SELECT UPPER(@@disabled_storage_engines)")
    if not {b"MYISAM", b"MEMORY", b"ARCHIVE", b"BLACKHOLE"} <= set(_encoded(disabled).split(b",")):
        return None
    rows(connection, "SET sql_log_bin = 0")
    rows(connection, "CREATE TEMPORARY TABLE primacy.router_probe (n int) ENGINE = InnoDB")
    listed = rows(connection, "SELECT name FROM information_schema.innodb_temp_table_info")
    owners = (_TEMPORARY_TABLE.fullmatch(_encoded(row["name"])) for row in listed)
    counts = Counter[object](int(owner[1], 16) for owner in owners if owner)
    return counts if counts[_own_id(connection)] else None


def _count_locks(connection: Connection) -> Counter[object] | None:
    """Count the locks of GET_LOCK by connection, or return None if the server lists none.

    A lock that is taken here shows whether the performance schema records them.
    """
    rows(connection, "DO GET_LOCK(CONCAT('primacy-router-', CONNECTION_ID()), 0)")
    counts = Counter[object](row["id"] for row in rows(connection, _LOCKS))
    return counts if counts[_own_id(connection)] else None


def _try_locks(question: questions.CountLocks, connection: Connection) -> questions.Count:
    """Count the locks that the connection holds among those that the question names."""
    query = "SELECT IS_USED_LOCK(CONVERT(X'%s' USING utf8mb4))"
    owners = [value(connection, query % name.hex()) for name in question.names]
    return questions.Count(owners.count(question.connection_id), is_exact=False)


def _read_levels(connection: Connection) -> dict[object, bytes]:
    """Return the isolation level of each connection's open transaction.

    The result is empty if InnoDB's cached list is too old to have the transaction begun here.
    """
    rows(connection, "START TRANSACTION WITH CONSISTENT SNAPSHOT")
    query = (
        "SELECT trx_mysql_thread_id AS id, trx_isolation_level AS level"
        " FROM information_schema.innodb_trx"
    )
    levels = {row["id"]: _encoded(row["level"]) for row in rows(connection, query)}
    return levels if _own_id(connection) in levels else {}


def _count_certified(connection: Connection) -> questions.Count:
    query = "SELECT user FROM mysql.user WHERE ssl_type IN ('X509', 'SPECIFIED')"
    return questions.Count(len(rows(connection, query)), is_exact=True)


def _encoded(column: object) -> bytes:
    return column if isinstance(column, bytes) else str(column).encode()
