"""Runs the router over several databases of one server, next to an unsharded database."""

import asyncio
from contextlib import ExitStack, contextmanager, nullcontext
from itertools import count, zip_longest
from types import SimpleNamespace

import apsw

from primacy.clock import SystemClock
from primacy.coordination.memory import MemoryStore
from primacy.driver.exceptions import Error, StatementRefused
from primacy.engines.sqlite.functions import register_functions
from primacy.errors import Rejected
from primacy.sharding.map.model import Shard, ShardMap
from primacy.sharding.map.tables import with_schema
from primacy.sharding.query.api import Request, Result
from primacy.sharding.query.catalog import load_catalog
from primacy.sharding.query.router import Router
from primacy.sharding.sessions.clock import SharedClock

SHARDS = ("s1", "s2", "s3")


class MemorySession:
    """The part of a shard session that these tests use, on SQLite in memory."""

    def __init__(self):
        self.database = apsw.Connection(":memory:", statementcachesize=0)
        register_functions(self.database)

    def execute(self, sql, parameters=None, **_):
        result = Result()

        def describe(cursor, *_):
            result.description = cursor.get_description() or None
            return True

        cursor = self.database.cursor()
        cursor.exec_trace = describe
        try:
            result.rows = iter(cursor.execute(sql, parameters).fetchall())
        except apsw.Error as error:
            raise StatementRefused(str(error), hint=sql) from None
        result.rowcount, result.lastrowid = (
            self.database.changes(),
            self.database.last_insert_rowid(),
        )
        return result

    def query(self, sql, parameters=None):
        return list(self.execute(sql, parameters).rows)

    def transaction(self):
        return self.database


class Pair:
    """A sharded database and an unsharded one, `whole`. Implements `Shards` for the router."""

    def __init__(self, engine, sessions, whole):
        self.engine, self.sessions, self.whole = engine, sessions, whole
        self.router = Router(engine)
        self.requests = []
        self.observers = {}
        """A second session for each database, on the engines that lock rows."""
        self._transaction = None
        self._numbers = count()
        self._store = MemoryStore(SystemClock())
        self._autocommit = SimpleNamespace(is_open=False, time="", participants=())
        self.clock = SharedClock(
            engine, self._autocommit, lambda shard, sql: sessions[shard].query(sql)[0]
        )
        for session in sessions.values():
            session.fixed_time = self.clock.fixed_time

    def create(self, statements, tables, keyspaces):
        for session in [*self.sessions.values(), self.whole]:
            for statement in statements:
                session.execute(statement)
        declared = ShardMap(
            id="test",
            engine=self.engine,
            shards={name: Shard(name=name, url="") for name in SHARDS},
            tables={each.name: each for each in tables},
            keyspaces=keyspaces,
        )
        self.map = with_schema(declared, load_catalog(self.engine, self.whole.query).map_tables())

    def read(self, requests, *, stream=False):
        self.requests += requests
        return [
            self.sessions[r.shard].execute(r.sql, r.parameters, write=False, stream=stream)
            for r in requests
        ]

    def write(self, requests):
        self.requests += requests
        return [self.sessions[r.shard].execute(r.sql, r.parameters) for r in requests]

    def on_one_snapshot(self, query):
        return query()

    def on_one_version(self, _reads, statement):
        return statement()

    def check_complete(self, _is_complete):
        pass

    def locking_reads(self):
        return nullcontext()

    def joined(self):
        return self.sessions if self._transaction else ()

    def bookkeeping(self):
        return nullcontext()

    def aside(self, request):
        return self.read([request])[0]

    @contextmanager
    def atomic(self):
        with ExitStack() as stack:
            if self._transaction is None:
                self._transaction = stack
                stack.callback(setattr, self, "_transaction", None)
                for session in self.sessions.values():
                    stack.enter_context(session.transaction())
            else:
                stack.enter_context(self._savepoint())
            yield

    @contextmanager
    def _savepoint(self):
        def on_all(sql):
            for session in self.sessions.values():
                session.execute(f"{sql} SAVEPOINT {name}")

        name = f"nested_{next(self._numbers)}"
        on_all("")
        try:
            yield
        except Rejected:
            on_all("ROLLBACK TO")
            raise
        on_all("RELEASE")

    def with_store(self, action):
        return asyncio.run(action(self._store))

    def execute(self, sql, parameters=None):
        statement = self.router.plan(sql, parameters, self.map, self)
        self.requests = []
        self._autocommit.time = ""
        if shard := statement.route(parameters):
            return self.write([Request(shard, sql, parameters)])[0]
        return statement.run(parameters, self)

    def query(self, sql, parameters=None):
        return list(self.execute(sql, parameters).rows)

    def explain(self, sql, parameters=None):
        return self.router.explain(sql, parameters, self.map, self)

    def difference(self, sql, parameters=None, *, is_ordered=False, is_write=False):
        """How the two databases disagree about a statement, or None."""
        expected = self.whole.execute(sql, parameters)
        wanted = [_comparable(row, self.engine) for row in expected.rows]
        try:
            actual = self.execute(sql, parameters)
            rows = [_comparable(row, self.engine) for row in actual.rows]
        except Error as error:
            return f"{sql}\n  raised {error.what} after {[each.sql for each in self.requests[-1:]]}"
        if not is_ordered:
            rows, wanted = sorted(rows), sorted(wanted)
        if rows != wanted:
            first = next(pair for pair in zip_longest(rows, wanted) if pair[0] != pair[1])
            return f"{sql}\n  {len(rows)} rows for {len(wanted)}: {first[0]} instead of {first[1]}"
        names = [[each[0] for each in result.description or ()] for result in (actual, expected)]
        if names[0] != names[1]:
            return f"{sql}\n  columns {names[0]} instead of {names[1]}"
        if is_write and actual.rowcount != expected.rowcount:
            return f"{sql}\n  changed {actual.rowcount} rows instead of {expected.rowcount}"
        return None


def _comparable(row, engine):
    """Keep types and decimal digits, but not which of several equal strings represents a group."""
    found = []
    for value in row:
        if isinstance(value, str) and engine != "postgresql":
            value = value.lower()
        found.append(f"{value + 0.0:.9e}" if isinstance(value, float) else repr(value))
    return found
