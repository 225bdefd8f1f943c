"""Runs a script on a sharded database and on a plain one, and reports the first difference.

A statement must give the plain database's result, or fail as it does there, or be refused. After
each one the two databases must hold the same rows and objects, so a refusal must change nothing.

Both are reached through PEP 249 connections in autocommit mode, with SQL that has no parameters.
Any client that can do that can take the place of primacy's driver, such as psycopg with a gateway.
"""

import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from threading import Barrier

from tests.integration.sharding.differential.script import CUSTOMERS, Command, Race, Statement

_WRITES = ("INSERT", "UPDATE", "DELETE")
_KEEPS_SCHEMA = (*_WRITES, "SELECT", "WITH", "SET", "RESET", "SHOW", "BEGIN", "PRAGMA")
_OBJECTS = {
    "sqlite": "SELECT type, name, tbl_name FROM sqlite_master WHERE name NOT LIKE 'sqlite%' "
    "UNION ALL SELECT 'column', m.name, c.name FROM sqlite_master m, pragma_table_info(m.name) c "
    "WHERE m.type = 'table' AND m.name NOT LIKE 'sqlite%'",
    "postgresql": """
        WITH own AS (SELECT * FROM pg_class WHERE relnamespace = 'public'::regnamespace)
        SELECT CASE WHEN relkind IN ('r', 'p') THEN 'table' ELSE relkind::text END, relname::text,
          '' FROM own
        UNION ALL SELECT 'column', relname, attname || ' ' || format_type(atttypid, atttypmod)
          FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
          WHERE c.relnamespace = 'public'::regnamespace AND attnum > 0 AND NOT attisdropped
        UNION ALL SELECT 'routine', proname, prosrc FROM pg_proc
          WHERE pronamespace = 'public'::regnamespace
        UNION ALL SELECT 'label', enumlabel, '' FROM pg_enum
        UNION ALL SELECT 'policy', polname, '' FROM pg_policy
        UNION ALL SELECT 'trigger', tgname, '' FROM pg_trigger JOIN own ON own.oid = tgrelid
          WHERE NOT tgisinternal
    """,
    "mysql": """
        SELECT IF(table_type = 'VIEW', 'view', 'table'), table_name, ''
          FROM information_schema.tables WHERE table_schema = database()
        UNION ALL SELECT 'column', table_name, concat(column_name, ' ', column_type)
          FROM information_schema.columns WHERE table_schema = database()
        UNION ALL SELECT 'routine', routine_name, ''
          FROM information_schema.routines WHERE routine_schema = database()
        UNION ALL SELECT 'trigger', trigger_name, ''
          FROM information_schema.triggers WHERE trigger_schema = database()
    """,
}


class Difference(Exception):
    """The sharded database did something that the plain one does not."""


@dataclass
class Databases:
    engine: str
    connect_sharded: Callable
    connect_plain: Callable
    connect_shards: list[Callable]
    """Direct connections, which show whether the copies and schemas of the shards agree."""
    command: Callable[[list[str]], bool]
    """Runs `primacy shard` with arguments, and returns False if it refuses them."""
    errors: tuple[type[Exception], ...]
    """The base classes of the clients' database errors."""


@dataclass
class Answer:
    names: list[str]
    rows: list[tuple]
    rowcount: int = field(compare=False)


def execute(connection, sql):
    with closing(connection.cursor()) as cursor:
        cursor.execute(sql)
        names = [each[0] for each in cursor.description or ()]
        rows = list(map(tuple, cursor.fetchall())) if names else []
        return Answer(names, sorted(rows, key=repr), cursor.rowcount)


def is_refusal(error):
    """The class for SQLSTATE 0A000, or another error that gives sharding as its reason."""
    kinds = {each.__name__ for each in type(error).mro()}
    return "NotSupportedError" in kinds or bool(re.search(r"\bsharded\b", str(error)))


def is_late_snapshot(error):
    """At MySQL's default level, a commit in the second before a transaction can cause this."""
    return "is older than those of the other shards" in str(error)


def is_conflict(error):
    """Whether concurrent work made a transaction fail, so that it could be run again."""
    kinds = {each.__name__ for each in type(error).mro()}
    return "Conflict" in kinds or (getattr(error, "sqlstate", None) or "").startswith("40")


class Comparison(ExitStack):
    def __init__(self, databases):
        super().__init__()
        self.engine = databases.engine
        self._databases = databases
        self._observer = self._open(databases.connect_sharded)
        self._plain = self._open(databases.connect_plain)
        self._shards = list(map(self._open, databases.connect_shards))
        self._copied = set()
        self._objects = []
        self._clients = {}
        self._in_transaction = set()
        self.outcomes = Counter()
        self.log = []
        self.callback(self.disconnect)

    def _open(self, connect):
        return self.enter_context(closing(connect()))

    def _connections(self, client):
        if client not in self._clients:
            databases = self._databases
            self._clients[client] = databases.connect_sharded(), databases.connect_plain()
        return self._clients[client]

    def disconnect(self):
        """End the clients' sessions, and with them all their settings."""
        for pair in self._clients.values():
            for connection in pair:
                connection.close()
        self._clients.clear()
        self._in_transaction.clear()

    def force(self, statements):
        """Prepare both databases, without comparing them."""
        for sql in statements:
            execute(self._observer, sql)
            execute(self._plain, sql)

    def clean_up(self, statements):
        self.disconnect()
        for connection in (self._observer, self._plain):
            for each in statements:
                with suppress(*self._databases.errors):
                    execute(connection, each.sql)

    def play(self, script, rows):
        """Run a scenario over the rows that the statements `rows` leave."""
        self.outcomes = Counter()
        self.log = []
        self.force(rows)
        self.compare_state(with_schema=True)  # This also checks the previous scenario's cleanup.
        for step in script.steps:
            self.run(step)
        self.disconnect()
        self.compare_state(with_schema=True)
        self.compare_lookups()

    def run(self, step):
        self.log.append(str(step))
        outcome = ""
        match step:
            case Command():
                words = step.arguments.split()
                is_accepted = self._databases.command(words)
                self.log[-1] += "  -- refused" * (not is_accepted)
                if is_accepted and "--reference" in words:
                    self._copied.add(words[1])
            case Race():
                self._race(step)
            case Statement() if "SAVEPOINT" in step.sql and step.client not in self._in_transaction:
                # The driver would begin a transaction on every engine, as sqlite3 does.
                self.log[-1] += "  -- left out, because an error has ended the transaction"
            case Statement():
                outcome = self._statement(step)
                self.outcomes[outcome.partition(":")[0]] += 1
                self.log[-1] += f"  -- {outcome}" * (outcome != "accepted")
        is_query = outcome == "accepted" and step.sql.startswith("SELECT")  # The next step checks.
        if not (self._in_transaction or is_query or isinstance(step, Command)):
            self.compare_state(
                with_schema=isinstance(step, Statement) and not step.sql.startswith(_KEEPS_SCHEMA)
            )

    def _attempt(self, connection, sql):
        try:
            return execute(connection, sql)
        except self._databases.errors as error:
            return error

    def _statement(self, step):
        sharded, plain = self._connections(step.client)
        actual = self._attempt(sharded, step.sql)
        if isinstance(actual, Exception) and (is_refusal(actual) or is_late_snapshot(actual)):
            if step.is_required and is_refusal(actual):
                raise Difference(f"refused, although it is documented to work: {actual}")
            self._end_if_aborted(step)
            return f"refused: {actual}"
        expected = self._attempt(plain, step.sql)
        if isinstance(actual, Exception) and isinstance(expected, Exception):
            if step.is_required:
                raise Difference(f"the test expected this to work on both: {expected}")
            self._abandon_if_unfinished(actual)
            self._end_if_aborted(step)
            return f"failed on both: {expected}".partition("\n")[0]
        if isinstance(actual, Exception) or isinstance(expected, Exception):
            raise Difference(f"got {actual!r}\ninstead of {expected!r}")
        if step.sql == "BEGIN":
            self._in_transaction.add(step.client)
        elif step.sql in ("COMMIT", "ROLLBACK"):
            self._in_transaction.discard(step.client)
        if step.has_fixed_result and masked(actual) != masked(expected):
            raise Difference(f"got {actual}\ninstead of {expected}")
        if step.sql.startswith(_WRITES) and actual.rowcount != expected.rowcount:
            raise Difference(f"changed {actual.rowcount} rows instead of {expected.rowcount}")
        return "accepted"

    def _abandon_if_unfinished(self, error):
        """These engines cannot undo a change that only a later shard rejects."""
        if self.engine in ("mysql", "mariadb") and "not reached every shard" in str(error):
            assert not self._databases.command(["schema", "--abandon"])  # It reports the drift.

    def _end_if_aborted(self, step):
        """An error may abort the transaction. If it does not, the transaction must be intact."""
        if step.client in self._in_transaction:
            pair = self._connections(step.client)
            is_aborted = any(isinstance(self._attempt(e, "SELECT 1"), Exception) for e in pair)
            if is_aborted or step.sql == "COMMIT":
                for connection in pair:
                    self._attempt(connection, "ROLLBACK")
                self._in_transaction.discard(step.client)

    def _race(self, race):
        start = Barrier(len(race.clients))

        def client(transactions):
            with closing(self._databases.connect_sharded()) as connection:
                start.wait(60)
                return [each for each in transactions if self._commits(connection, each)]

        with ThreadPoolExecutor(len(race.clients)) as pool:
            committed = [each for found in pool.map(client, race.clients) for each in found]
        planned = sum(map(len, race.clients))
        self.log[-1] += f"\n  -- {len(committed)} of {planned} transactions committed"
        self.outcomes["accepted" if len(committed) > planned / 2 else "refused"] += len(
            race.clients
        )
        for transaction in committed:
            for sql in transaction:
                execute(self._plain, sql)
        if race.unordered_table:
            self._compare_copies(race.unordered_table)
            self.force([f"DELETE FROM {race.unordered_table}"])

    def _commits(self, connection, transaction):
        try:
            for sql in transaction:
                execute(connection, sql)
        except self._databases.errors as error:
            if not (is_refusal(error) or is_conflict(error)):
                raise Difference(f"{sql} failed with {error!r}") from error
            self._attempt(connection, "ROLLBACK")
            return False
        return True

    def _read_objects(self, connection):
        query = _OBJECTS.get(self.engine, _OBJECTS["mysql"])
        return [row for row in execute(connection, query).rows if "primacy" not in row[1]]

    def compare_state(self, *, with_schema):
        if with_schema:
            self._objects = self._read_objects(self._plain)
            for number, shard in enumerate(self._shards, 1):
                if differing := set(self._read_objects(shard)) ^ set(self._objects):
                    raise Difference(f"shard {number} or the plain database lacks {differing}")
        for table in self._tables():
            self._compare(f"SELECT * FROM {table}")
            if table in self._copied:
                self._compare_copies(table)

    def compare_lookups(self):
        """A row on the wrong shard is found by a scan, but not by its key."""
        for kind, table, column in self._objects:
            if kind == "column" and column.split()[0] == "customer" and table in self._tables():
                for key in CUSTOMERS:
                    self._compare(f"SELECT * FROM {table} WHERE customer = {key}")

    def _tables(self):
        return [name for kind, name, _ in self._objects if kind == "table"]

    def _compare(self, query):
        actual = self._attempt(self._observer, query)
        expected = self._attempt(self._plain, query)
        if isinstance(actual, Exception):
            if not (is_refusal(actual) or isinstance(expected, Exception)):
                raise Difference(f"afterwards, {query} failed with {actual!r}")
        elif isinstance(expected, Exception):
            raise Difference(f"afterwards, {query} did not fail with {expected!r}")
        elif (ours := masked(actual)) != (theirs := masked(expected)):
            raise Difference(
                f"afterwards, {query} has {list(ours - theirs)}\ninstead of {list(theirs - ours)}"
            )

    def _compare_copies(self, table):
        first, *others = (self._attempt(each, f"SELECT * FROM {table}") for each in self._shards)
        for other in others:
            is_refused = isinstance(other, Exception) and is_refusal(other)
            if isinstance(first, Answer) and not is_refused and other != first:
                raise Difference(f"the copies of {table} differ: {first}\nand {other}")


def masked(answer):
    """The rows, with only as much of generated ids and times as two databases can agree on."""
    columns = list(zip(*answer.rows, strict=True))
    for index, name in enumerate(answer.names if columns else ()):
        if name.startswith("at_"):
            columns[index] = [each is not None for each in columns[index]]
        elif name.startswith("auto_"):
            counts = Counter(columns[index])
            columns[index] = [each and f"occurs {counts[each]} times" for each in columns[index]]
    return Counter(map(repr, zip(*columns, strict=True)))
