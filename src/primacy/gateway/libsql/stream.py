"""Runs the requests of one Hrana stream on a driver connection to the primary.

Hrana is libSQL's protocol, and a *stream* is its name for a database session. A client may store
SQL texts in its stream and refer to them by number. In a *batch*, each statement can be conditional
on the outcomes of earlier ones.
"""

import re
from collections.abc import Iterable
from typing import assert_never

import msgspec

from primacy import driver
from primacy.driver.aio import AsyncConnection
from primacy.driver.scripts import statements_in
from primacy.gateway.libsql import alter_column
from primacy.gateway.libsql import messages as m
from primacy.gateway.libsql.messages import Json, encode_error, encode_value, invalid
from primacy.sqlwire.keywords import blanks_end
from primacy.sqlwire.protocol import Value

RESULT_BYTES_MAX = 32 << 20
"""The limit for the rows in one HTTP response."""
STORED_SQL_MAX = 500
STORED_CHARS_MAX = 4 << 20

_READ_ONLY = re.compile(r"BEGIN\s+(?:TRANSACTION\s+)?READONLY\b", re.IGNORECASE)


class Stream:
    """A session that may span several HTTP requests."""

    def __init__(self, connection: AsyncConnection) -> None:
        self.connection = connection
        self.stored_sql: dict[int, str] = {}
        self.is_closed = False
        self._result_bytes = 0

    @property
    def is_autocommit(self) -> bool:
        """An aborted transaction counts as open, so that its rest cannot commit separately."""
        return not self.connection.in_transaction

    async def run(self, requests: list[m.Request]) -> list[Json]:
        """Return one result for each request. A failure does not stop the later ones."""
        self._result_bytes = 0
        results: list[Json] = []
        for index, request in enumerate(requests):
            try:
                # Look at this request and the next. See `_is_closing`.
                if self.connection.is_aborted and _is_closing(requests[index : index + 2]):
                    await self.connection.rollback()
                response = {"type": request.__struct_config__.tag, **await self._respond(request)}
                results.append({"type": "ok", "response": response})
            except driver.Error as error:
                results.append({"type": "error", "error": self._report(error)})
        return results

    def _report(self, error: driver.Error) -> Json:
        """Turn a statement's error into its result. A subclass may raise it instead."""
        return encode_error(error)

    async def _respond(self, request: m.Request) -> Json:  # noqa: C901 - one case per request.
        if self.is_closed:
            raise invalid("the stream is closed")
        match request:
            case m.Execute(statement):
                return {"result": await self._execute(statement)}
            case m.Batch(batch):
                return {"result": await self._batch(batch.steps)}
            case m.Describe():
                return {"result": await self._describe(self._text(request))}
            case m.GetAutocommit():
                return {"is_autocommit": self.is_autocommit}
            case m.Sequence():
                with self.connection._sql_session.script() as script:  # noqa: SLF001 - our driver.
                    for sql in statements_in(self._text(request)):
                        await self._execute(m.Statement(sql, want_rows=False))
                await self.connection.run(script.check())
            case m.StoreSql(number, sql):
                self._store(number, sql)
            case m.CloseSql(number):
                self.stored_sql.pop(number, None)
            case m.Close():
                self.is_closed = True
            case _:
                assert_never(request)
        return {}

    def _store(self, number: int, sql: str) -> None:
        stored = self.stored_sql
        if number in stored:
            raise invalid(f"sql_id {number} is already in use")
        size = sum(map(len, stored.values())) + len(sql)
        if len(stored) >= STORED_SQL_MAX or size > STORED_CHARS_MAX:
            raise invalid(f"a stream stores {STORED_SQL_MAX} texts of 4 MiB in total at most")
        stored[number] = sql

    def _text(self, source: m.Sql) -> str:
        if source.sql is not None and source.sql_id is None:
            return source.sql
        if source.sql is None and source.sql_id in self.stored_sql:
            return self.stored_sql[source.sql_id]
        raise invalid("a statement needs either `sql` or a stored `sql_id`")

    async def _intercept(self, sql: str) -> bool:
        """Run a statement that has a meaning of its own here, or return False."""
        if is_read_only_begin(sql):
            await self.connection.begin(read_only=True)
            return True
        return False

    async def _execute(self, statement: m.Statement) -> Json:
        sql = self._text(statement)
        cursor = self.connection.cursor()
        rows = []
        try:
            if (change := alter_column.parse(sql)) is not None:
                await alter_column.run(self.connection, change)
            elif not await self._intercept(sql):
                await cursor.execute(sql, await self._parameters(sql, statement))
            if statement.want_rows is not False:
                rows = [self._encode(row) async for row in cursor]
            return {
                "cols": _columns((c[0] for c in cursor.description or ()), cursor.column_types),
                "rows": rows,
                "affected_row_count": max(0, cursor.rowcount),
                "last_insert_rowid": str(cursor.lastrowid) if cursor.rowcount >= 0 else None,
            }
        finally:
            await cursor.close()

    def _encode(self, row: Iterable[Value]) -> msgspec.Raw:
        encoded = msgspec.json.encode([encode_value(value) for value in row])
        self._result_bytes += len(encoded)
        if self._result_bytes > RESULT_BYTES_MAX:
            raise driver.DataError(
                f"the statement ran, but the response exceeds {RESULT_BYTES_MAX >> 20} MiB",
                hint="Read the rows in parts, with LIMIT.",
                name="RESPONSE_TOO_LARGE",
            )
        return msgspec.Raw(encoded)

    async def _parameters(self, sql: str, statement: m.Statement) -> list[Value]:
        """Return all arguments by position. A name may be given without its prefix, such as `:`."""
        values = [each.decode() for each in statement.args or ()]
        if not statement.named_args:
            return values
        named = {each.name: each.value.decode() for each in statement.named_args}
        names = (await self.connection.describe(sql)).parameters
        if unused := named.keys() - set(names) - {name[1:] for name in names if name}:
            raise invalid(f"the statement has no parameter named {min(unused)[:100]}")
        for index, name in enumerate(names):
            if name and (key := name if name in named else name[1:]) in named:
                # The slice replaces a positional value, or appends if there is none.
                values[index : index + 1] = [named[key]]
            elif index >= len(values):
                raise invalid(f"parameter {name or index + 1} has no value")
        return values

    async def _describe(self, sql: str) -> Json:
        is_alter = alter_column.parse(sql) is not None
        is_extension = is_alter or is_read_only_begin(sql)
        # SQLite cannot prepare libSQL's extensions. Like them, BEGIN has no parameters or columns.
        description = await self.connection.describe("BEGIN" if is_extension else sql)
        return {
            "params": [{"name": name} for name in description.parameters],
            "cols": _columns(description.columns, description.types),
            "is_explain": description.is_explain,
            "is_readonly": description.is_readonly and not is_alter,
        }

    async def _batch(self, steps: list[m.Step]) -> Json:
        results: dict[int, Json] = {}
        errors: dict[int, Json] = {}
        for index, step in enumerate(steps):
            if step.condition is None or self._holds(step.condition, results, errors):
                try:
                    results[index] = await self._execute(step.stmt)
                except driver.Error as error:
                    errors[index] = self._report(error)
        return {
            "step_results": [results.get(index) for index in range(len(steps))],
            "step_errors": [errors.get(index) for index in range(len(steps))],
        }

    def _holds(self, condition: m.Condition, ok: dict[int, Json], failed: dict[int, Json]) -> bool:
        match condition:
            case m.IfOk(step):
                return step in ok
            case m.IfError(step):
                return step in failed
            case m.IfNot(inner):
                return not self._holds(inner, ok, failed)
            case m.IfAll(parts):
                return all(self._holds(each, ok, failed) for each in parts)
            case m.IfAny(parts):
                return any(self._holds(each, ok, failed) for each in parts)
            case m.IfAutocommit():
                return self.is_autocommit


def is_read_only_begin(sql: str) -> bool:
    """Recognize libSQL's BEGIN READONLY, in which SQLite would take READONLY for a name."""
    return _READ_ONLY.match(sql, blanks_end(sql)) is not None


def _is_closing(requests: list[m.Request]) -> bool:
    """Recognize how libSQL's Rust and Python clients end a COMMIT.

    They apply the answer to their next stream, so an aborted transaction must not count as open.
    """
    return [type(each) for each in requests] == [m.GetAutocommit, m.Close]


def _columns(names: Iterable[str], types: Iterable[str | None]) -> list[Json]:
    return [{"name": name, "decltype": kind} for name, kind in zip(names, types, strict=True)]
