"""Compares servers through their own sockets, with none of primacy's code."""

import re
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

import pymysql
from pymysql.constants import CLIENT, ER

ROWS_MAX = 100_000
"""Of a larger table, only the checksum is compared."""
CATCH_UP_S = 45.0
ANSWER_S = 120.0
SHOWN_CHARACTERS = 300
LOCKED = (ER.LOCK_WAIT_TIMEOUT, ER.LOCK_DEADLOCK)

Key = tuple[str, str, str]
"""A part, such as `rows`, and the database and the name of its object."""
Description = dict[Key, list]

_PROGRAMS = {
    "mariadb": (
        "SELECT name, type, param_list, returns, body, definer, sql_mode, comment, security_type,"
        " is_deterministic, sql_data_access, aggregate, character_set_client,"
        " collation_connection, db_collation FROM mysql.proc WHERE db = %s",
        "SELECT name, body, definer, execute_at, interval_value, interval_field, starts, ends,"
        " on_completion, sql_mode, comment, time_zone FROM mysql.event WHERE db = %s",
    ),
    "mysql": (
        "SELECT ROUTINE_NAME, ROUTINE_TYPE, DTD_IDENTIFIER, ROUTINE_DEFINITION, DEFINER, SQL_MODE,"
        " ROUTINE_COMMENT, SECURITY_TYPE, COLLATION_CONNECTION, DATABASE_COLLATION"
        " FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA = %s",
        "SELECT EVENT_NAME, EVENT_DEFINITION, DEFINER, EXECUTE_AT, INTERVAL_VALUE, INTERVAL_FIELD,"
        " STARTS, ENDS, ON_COMPLETION, SQL_MODE, EVENT_COMMENT, TIME_ZONE"
        " FROM information_schema.EVENTS WHERE EVENT_SCHEMA = %s",
    ),
}
_TRIGGERS = (
    "SELECT TRIGGER_NAME, EVENT_MANIPULATION, EVENT_OBJECT_TABLE, ACTION_ORDER, ACTION_STATEMENT,"
    " ACTION_TIMING, SQL_MODE, DEFINER, COLLATION_CONNECTION"
    " FROM information_schema.TRIGGERS WHERE EVENT_OBJECT_SCHEMA = %s"
)
_GRANTS = (
    "* FROM mysql.db",
    "Host, Db, User, Table_name, Table_priv, Column_priv FROM mysql.tables_priv",
    "Host, Db, User, Table_name, Column_name, Column_priv FROM mysql.columns_priv",
    "Host, Db, User, Routine_name, Proc_priv FROM mysql.procs_priv",
)
_ACCOUNTS = {
    "mariadb": (
        "Host, User, JSON_REMOVE(Priv, '$.password_last_changed') FROM mysql.global_priv",
        "* FROM mysql.roles_mapping",
    ),
    "mysql": (
        "Host, User, plugin, authentication_string, account_locked FROM mysql.user",
        "* FROM mysql.role_edges",
        "* FROM mysql.default_roles",
    ),
}
_COLUMNS = (
    "SELECT COLUMN_NAME FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = %s"
    " AND TABLE_NAME = %s AND EXTRA NOT LIKE '%%VIRTUAL%%' ORDER BY ORDINAL_POSITION"
)
_COLLATIONS = (
    "SELECT CONCAT_WS(' ', COLUMN_NAME, COLLATION_NAME) FROM information_schema.COLUMNS"
    " WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s ORDER BY ORDINAL_POSITION"
)
_COLLATION = re.compile(r"^(  `.*?)(?: CHARACTER SET \w+(?: COLLATE \w+)?| COLLATE \w+)", re.M)
"""MySQL spells a column's collation as it was declared, which differs after `CREATE ... SELECT`."""
_HARMLESS = re.compile(r" AUTO_INCREMENT=\d+| DEFAULT NULL\b| `PAGE_COMPRESSED`='ON'")
"""Reserved values do not replicate, and `CREATE ... SELECT` is logged with implicit defaults. A
session's `innodb_compression_default` does not replicate either, and changes only the storage."""
_CONVERTED_CALL = re.compile(r"convert\((\w+\([^()]*\)) using \w+\)")
"""MariaDB shows this around a call such as `dayname()` once a query has computed the column. The
stored definition is unchanged, and is shown without it after FLUSH TABLES."""


class Stopped(Exception):
    """A replica does not apply the primary's log."""


@dataclass(frozen=True)
class Difference:
    name: str
    """The name of the object, as a report would give it."""
    text: str


def quoted(*names: str) -> str:
    return ".".join("`" + each.replace("`", "``") + "`" for each in names)


class Server:
    """A session as root. It waits for no lock, because the file that holds one waits for it."""

    def __init__(self, engine: str, socket: Path) -> None:
        self.engine, self._socket = engine, socket
        self.connect()

    def connect(self) -> None:
        """Begin a new session. The garbage collector closes any earlier one."""
        self.connection = pymysql.connect(
            unix_socket=str(self._socket),
            user="root",
            autocommit=True,
            use_unicode=False,
            conv=pymysql.converters.encoders,
            client_flag=CLIENT.MULTI_STATEMENTS,
            read_timeout=ANSWER_S,
            ssl_disabled=True,
        )
        self.rows(
            f"SET lock_wait_timeout = {int(self.engine == 'mysql')}, innodb_lock_wait_timeout = 1,"
            " time_zone = '+00:00', sql_mode = '', foreign_key_checks = 0"
        )

    def rows(self, sql: str, *arguments: object) -> list[tuple]:
        with self.connection.cursor() as cursor:
            cursor.execute(sql, arguments or None)
            return list(cursor.fetchall())

    def texts(self, sql: str, *arguments: object) -> list[str]:
        return [row[0].decode(errors="replace") for row in self.rows(sql, *arguments)]

    def _answer(self, sql: str, *arguments: object) -> list[tuple]:
        """An error is an answer too, such as that a view's table is gone."""
        try:
            return self.rows(sql, *arguments)
        except pymysql.Error as error:
            code = error.args[0]
            if not isinstance(code, int) or code in LOCKED or not code or 2000 <= code < 3000:
                raise
            return [(b"error", b"error %d" % code)]

    def position(self) -> str:
        variable = "gtid_binlog_pos" if self.engine == "mariadb" else "gtid_executed"
        return self.texts(f"SELECT @@global.{variable}")[0]

    def catch_up(self, position: str) -> None:
        wait = "MASTER_GTID_WAIT" if self.engine == "mariadb" else "WAIT_FOR_EXECUTED_GTID_SET"
        deadline_s = time.monotonic() + CATCH_UP_S
        while self.texts(f"SELECT {wait}(%s, 0.5)", position) != ["0"]:
            with self.connection.cursor(pymysql.cursors.DictCursor) as cursor:
                cursor.execute("SHOW REPLICA STATUS")
                if error := (cursor.fetchone() or {}).get("Last_SQL_Error"):
                    raise Stopped(error.decode(errors="replace"))
            if time.monotonic() > deadline_s:
                raise Stopped(f"it has not reached {position} within {CATCH_UP_S:g} s")

    def tables(self, database: str) -> list[str]:
        found = self._answer(f"SHOW TABLES FROM {quoted(database)}")
        return sorted(row[0].decode(errors="replace") for row in found if len(row) == 1)

    def table(self, database: str, name: str, *, by_checksum: bool = False) -> Description:
        """Describe a table or view. Equal rows can have different checksums."""
        definition = self._answer(f"SHOW CREATE TABLE {quoted(database, name)}")[0][1]
        text = _HARMLESS.sub("", definition.decode(errors="replace"))
        text = _CONVERTED_CALL.sub(r"\1", text) if self.engine == "mariadb" else text
        found: Description = {("definition", database, name): text.split("\n")}
        if not text.startswith("CREATE TABLE"):
            return found
        if self.engine == "mysql" and not by_checksum:
            lines = _COLLATION.sub(r"\1", text).split("\n")
            found["definition", database, name] = lines + self.texts(_COLLATIONS, database, name)
        if "SEQUENCE=1" in text:  # A promotion or a restore advances its value.
            created = self._answer(f"SHOW CREATE SEQUENCE {quoted(database, name)}")[0][1]
            rows = [_HARMLESS.sub("", created.decode(errors="replace"))]
        elif by_checksum or len(rows := self._table_rows(database, name, text)) > ROWS_MAX:
            rows = self._answer(f"CHECKSUM TABLE {quoted(database, name)}")
            if rows[0][1] is None and self._is_locked():
                raise pymysql.OperationalError(ER.LOCK_WAIT_TIMEOUT, "the table is locked")
            rows = [row[1:] for row in rows]
        return found | {("rows", database, name): sorted(map(repr, rows))}

    def _is_locked(self) -> bool:
        return any(int(row[1]) in LOCKED for row in self.rows("SHOW WARNINGS"))

    def _table_rows(self, database: str, name: str, definition: str) -> list[tuple]:
        columns = [quoted(each) for each in self.texts(_COLUMNS, database, name)]
        has_history = bool(re.search(r"^\) .*WITH SYSTEM VERSIONING", definition, re.M))
        if has_history and "AS ROW START" not in definition:
            columns += ["row_start", "row_end"]
        return self._answer(
            f"SELECT {', '.join(columns) or 1} FROM {quoted(database, name)}"
            f"{' FOR SYSTEM_TIME ALL' * has_history} LIMIT {ROWS_MAX + 1}"
        )

    def programs(self, database: str) -> Description:
        """Describe a database's own options, and its routines, events and triggers."""
        options = self._answer(f"SHOW CREATE DATABASE {quoted(database)}")
        found: Description = {("options", database, database): options}
        for sql in (*_PROGRAMS[self.engine], _TRIGGERS):
            for row in self._answer(sql, database):
                key = ("program", database, row[0].decode(errors="replace"))
                found[key] = sorted([*found.get(key, []), repr(row)])
        return found

    def accounts(self) -> Description:
        """Leave out primacy's accounts, which each node locks for itself, and the lanes'."""
        sources = (*_ACCOUNTS[self.engine], *_GRANTS)
        rows = (repr(row) for each in sources for row in self.rows(f"SELECT {each}"))
        made = (each for each in rows if not re.search(r"primacy_|lane\d", each))
        return {("accounts", "mysql", "user"): sorted(made)}


def differences(expected: Description, found: Description, where: str) -> list[Difference]:
    result = []
    for key in sorted(expected.keys() | found.keys()):
        if (ours := expected.get(key, [])) != (theirs := found.get(key, [])):
            part, database, name = key
            text = (
                f"{part} of {database}.{name}: only the primary has {_beyond(ours, theirs)},"
                f" and only {where} has {_beyond(theirs, ours)}"
            )
            result.append(Difference(f"{database}.{name}", text))
    return result


def _beyond(lines: Iterable, others: Iterable) -> str:
    known = set(others)
    return str([each for each in lines if each not in known][:3])[:SHOWN_CHARACTERS]


def compare(
    primary: Server, replicas: Mapping[str, Server], describe: Callable[[Server], Description]
) -> list[Difference]:
    """Return the differences, once the replicas have applied what the primary's description shows.

    A scheduled event or a second session can write meanwhile. A difference therefore counts only if
    the primary's description is still the same afterwards.
    """
    expected, position = describe(primary), primary.position()
    for node, replica in replicas.items():
        replica.catch_up(position)
        if found := differences(expected, describe(replica), node):
            return found if describe(primary) == expected else []
    return []
