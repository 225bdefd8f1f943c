"""Runs COPY FROM STDIN on a sharded database, in one transaction.

The input is read in blocks. While one thread divides a block among the shards, another sends the
previous one. Input that has to reach a shard as one statement waits in a temporary file.

The input can be read only once, so `Loader.begin` first does all that may need a retry. Each block
of rows then takes these steps:

1. Append the *supplied* columns, such as ids, whose defaults cannot be left to the shards.
2. Divide the rows by their keys. A reference table's rows go to every shard.
3. Send each shard a COPY of its part. A `CopyInput` has that data, and a function that turns the
   line number in a shard's error into that of the whole input.

Both threads use the same sessions, so the reader waits for `sent` before any query of its own.

A *reference table* has a full copy on every shard. A `Record` is a tuple that begins with a row's
bytes and its shard key, both as they are written in the input.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from itertools import islice, repeat, takewhile
from tempfile import SpooledTemporaryFile
from typing import IO, Any

from primacy.driver.exceptions import ProgrammingError
from primacy.sharding.bulk.records import BLOCK_BYTES, Reader, Record, field_writer
from primacy.sharding.bulk.routing import RELATIVE_TIME, KeyRouter
from primacy.sharding.bulk.syntax import Copy, parse_copy
from primacy.sharding.client.executor import Executor
from primacy.sharding.map.model import Column
from primacy.sharding.query.analysis.clock import TIME_TYPE
from primacy.sharding.query.api import Request
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.copies import CopiedTable
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import top_level
from primacy.sharding.query.writes.clock_defaults import clock_defaults
from primacy.sharding.query.writes.copier import lock, triggers_of
from primacy.sharding.query.writes.effects import effects_of
from primacy.sharding.query.writes.insert import InsertPlan
from primacy.sharding.query.writes.insert_syntax import parse_insert
from primacy.sharding.query.writes.reference import Write, write_reference
from primacy.sharding.query.writes.sequences import (
    adopt_sequence,
    make_durable,
    take_ids,
    uses_sequence,
)
from primacy.sharding.sessions.errors import Deadlock, StaleMap, TransactionConflict
from primacy.sharding.sessions.results import CopyInput

_TIMELESS_TYPE = re.compile(
    r"(smallint|integer|bigint|numeric|real|double|text|character|boolean|uuid|bytea|json|jsonb)\b"
)
"""The types that cannot read an input such as `now` as the current time."""


def chunks_of(source: Any, _width: int) -> Iterator[bytes]:
    """Yield the data of a file or an iterable, in pieces of at most one block.

    `_width` is the number of columns, which `load` passes to every source of input.
    """
    if isinstance(source, str | bytes):
        source = [source]
    elif hasattr(source, "read"):
        source = takewhile(bool, map(source.read, repeat(BLOCK_BYTES)))
    for each in source if isinstance(source, Iterable) else [source]:
        if not isinstance(each, str | bytes | bytearray | memoryview):
            raise ProgrammingError(
                f"the input of COPY contains a value of type {type(each).__name__}",
                hint="Pass an open file, or an iterable of bytes or str.",
            )
        data = each.encode(errors="surrogatepass") if isinstance(each, str) else bytes(each)
        yield from (data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES))


def load(executor: Executor, sql: str, start: Callable[[int], Iterable[bytes]]) -> int:
    """Run the COPY statement `sql`, and return the number of rows loaded.

    `start` takes the number of columns and returns the input. It is called once, when the shards
    have accepted the statement.
    """
    if (engine := executor.sessions.url.engine) != "postgresql":
        raise refused(f"COPY needs PostgreSQL, and the shards run {engine}", "Use executemany().")
    if not (copy := parse_copy(sql)).is_load:
        raise refused("only COPY ... FROM STDIN loads rows", "Read rows with a query.")

    def attempt() -> int:
        # Planning any statement yields the context, which has the current map and catalog.
        context = executor.plan("SELECT 1", None).context
        executor.transaction.is_open |= executor.begins_at_write
        with ExitStack() as stack:
            loader = Loader(executor, context, copy, stack)
            with executor.atomic(), executor.clock.sharing() if loader.is_spread else nullcontext():
                loader.begin()
                try:
                    return loader.load(start(loader.width))
                except (StaleMap, Deadlock) as error:  # The input cannot be read again.
                    raise TransactionConflict(error.what) from error

    return executor.run(attempt)


class Loader:
    """One COPY statement. Call `begin`, and then `load` once. `stack` closes its spool files."""

    def __init__(self, executor: Executor, context: Context, copy: Copy, stack: ExitStack) -> None:
        self._executor = executor
        self._context = context
        self._copy = copy
        self._stack = stack
        # An unknown table gets an empty relation, so that `begin` lets a shard report the error.
        self._relation = relation = context.catalog.find(copy.schema, copy.table) or Relation("")
        self._table = table = context.table_of(relation)
        self._shards = context.map.shards_of(table)
        self.is_spread = len(self._shards) > 1
        stored = [each.name for each in relation.columns if not each.is_generated]
        self._names = list(copy.columns or stored)
        self.width = len(self._names)
        self._supplied: list[Column] = []
        self._count = 0

    def _run(self) -> Run:
        return Run(self._context, self._executor, {})

    def _statement(self, added: Sequence[Column] = ()) -> str:
        """Return the COPY statement for the shards, with the `added` columns at the end."""
        names = ", ".join(map(self._context.quote, [*self._names, *(c.name for c in added)]))
        options = self._copy.format.options()
        return f"COPY {self._copy.table_sql} {names and f'({names})'} FROM STDIN ({options})"

    def begin(self) -> None:
        """Refuse what an INSERT could not do, and let each shard check the statement."""
        context, relation = self._context, self._relation
        if self._table.scheme == "reference":
            lock(self._run(), [CopiedTable(self._run(), relation)], self._shards)
        has_triggers = bool(triggers_of(context, relation))
        is_known = all(context.catalog.column(relation, each) for each in self._names)
        # A COPY without rows checks the statement, but would also fire statement triggers.
        empty = self._statement(), (CopyInput(tuple),)
        for shard in self._shards:
            check = ("SELECT 1", None) if has_triggers and is_known else empty
            self._executor.read([Request(shard, *check)])
        if not relation.name:
            raise refused(f"COPY cannot load {self._copy.table}", "Name an ordinary table.")
        names = ", ".join(map(context.quote, self._names))
        values = ", ".join(["NULL"] * self.width)
        text = f"INSERT INTO {self._copy.table_sql} ({names}) VALUES ({values})"
        # Planning the equivalent INSERT and finding its effects raise whatever it would be refused
        # for.
        context.plan(text)
        effects_of(context, text)
        insert = parse_insert(text, top_level(text, context.engine), context.engine)
        self._supplied = InsertPlan(context, insert, relation).supplied_columns
        if self._executor.clock.overrides(self._shards[0]):
            timed = clock_defaults(context.catalog, relation).keys() - self._names
            others = (each for each in relation.columns if each not in self._supplied)
            self._supplied += [each for each in others if each.name in timed]

    def load(self, chunks: Iterable[bytes]) -> int:
        if self._table.scheme == "reference":
            self._load_reference(chunks)
        else:
            self._load_blocks(chunks)
        return self._count

    def _spool(self) -> IO[bytes]:
        return self._stack.enter_context(SpooledTemporaryFile(BLOCK_BYTES))

    def _load_reference(self, chunks: Iterable[bytes]) -> None:
        """Load a reference table, whose copies on all shards must end up equal.

        Normally every shard gets the input. If triggers or a time such as `now` could make them
        store different rows, only the first shard gets it, and the others get that shard's rows.
        """
        relation = self._relation
        has_times = not all(_TIMELESS_TYPE.match(each.type) for each in relation.columns)
        may_differ = bool(triggers_of(self._context, relation))
        spool = self._spool()
        end = b""
        for chunk in chunks:
            may_differ |= has_times and bool(RELATIVE_TIME.search(end + chunk))
            # Keep enough to find a word such as `yesterday` that is divided between two chunks.
            end = (end + chunk)[-10:]
            spool.write(chunk)
        if not may_differ:
            self._load_blocks(_contents(spool))
            return
        for column in self._supplied:
            if column.is_auto:
                adopt_sequence(self._run(), relation, column)
        timed = clock_defaults(self._context.catalog, relation)
        self._supplied = [each for each in self._supplied if each.name in timed]
        rows = self._spool()
        for block in (reader := Reader(self._copy.format, 0)).blocks(_contents(spool)):
            completed = self._with_defaults(block, reader) if self._supplied else block
            rows.writelines(each[0] for each in completed)
        # The header has been removed, so a line's number in the input is one higher if it had one.
        data = CopyInput(partial(_contents, rows), self._copy.format.has_header.__add__)
        write = Write(relation, self._statement(self._supplied), data=data)
        self._count = write_reference(self._run(), write).rowcount

    def _load_blocks(self, chunks: Iterable[bytes]) -> None:
        """Send each shard its rows, block by block, or at the end if they need one statement."""
        table, relation = self._table, self._relation
        has_key = table.is_sharded and table.key in self._names
        reader = Reader(self._copy.format, self._names.index(table.key) if has_key else 0)
        column = self._context.catalog.column(relation, table.key) if table.is_sharded else None
        router = KeyRouter(self._context.map, table, column, self._copy.format) if column else None
        # Foreign keys are checked and statement triggers run at the end of each statement.
        needs_one_statement = bool(triggers_of(self._context, relation)) or any(
            each.parent == table.name for each in relation.foreign_keys
        )
        has_other_time = self._executor.clock.overrides(self._shards[0])
        spools = defaultdict[str, IO[bytes]](self._spool)
        sent: Future[None] = Future()
        sent.set_result(None)
        with ThreadPoolExecutor(1, "primacy-copy") as sender:
            for block in reader.blocks(chunks):
                if has_other_time:
                    self._check_no_time_input(b"".join([each[0] for each in block]))
                if self._supplied:
                    sent.result()
                    block = self._with_defaults(block, reader)
                parts = self._divided(block, router, reader.line, sent)
                sent.result()
                if needs_one_statement:
                    for shard, part in parts.items():
                        spools[shard].writelines(part.chunks())
                else:
                    sent = sender.submit(self._send, parts)
            sent.result()
        # The line in an error then counts the rows of one shard.
        self._send({s: CopyInput(partial(_contents, each)) for s, each in spools.items()})

    def _check_no_time_input(self, rows: bytes) -> None:
        """Refuse a time that is written as `now` or the like, since each shard has its own."""
        lowered = rows.lower()
        if not any(word in lowered for word in (b"now", b"today", b"tomorrow", b"yesterday")):
            return
        layout = replace(self._copy.format, has_header=False)
        for index, name in enumerate(self._names):
            column = self._context.catalog.column(self._relation, name)
            if column and TIME_TYPE.fullmatch(column.type):
                fields = (it[1] for block in Reader(layout, index).blocks([rows]) for it in block)
                if RELATIVE_TIME.search(b" ".join(fields)):
                    raise refused(
                        f"on several shards, COPY cannot take a word such as now for {name}",
                        "Write the time out, or leave the column to its default.",
                    )

    def _divided(
        self, block: list[Record], router: KeyRouter | None, line: int, sent: Future[None]
    ) -> dict[str, CopyInput]:
        """Return each shard's part of a block, which starts at `line` of the input."""
        if router is None:
            data = [b"".join([each[0] for each in block])]
            # The table is not sharded, so all its shards get the block, whose first line is `line`.
            return dict.fromkeys(self._shards, CopyInput(data.__iter__, (line - 1).__add__))
        # A record is a row and its key as it is written. An owner of "" needs the server's cast.
        keys = [each[1] for each in block]
        owners = router.owners(keys)
        if unread := [key for key, shard in owners.items() if not shard]:
            sent.result()
            owners |= router.owners_by_cast(self._run(), unread, lambda key: line + keys.index(key))
        rows: dict[str, list[bytes]] = {each: [] for each in self._shards}
        for row, key, _ in block:
            rows[owners[key]].append(row)

        def line_of(shard: str, number: int) -> int:
            lines = (n for n, key in enumerate(keys, line) if owners[key] == shard)
            return next(islice(lines, max(number - 1, 0), None), line + len(keys) - 1)

        return {
            shard: CopyInput([b"".join(each)].__iter__, partial(line_of, shard))
            for shard, each in rows.items()
            if each
        }

    def _send(self, parts: dict[str, CopyInput]) -> None:
        sql = self._statement(self._supplied)
        results = self._executor.write([Request(s, sql, (each,)) for s, each in parts.items()])
        # Unless the table is sharded, each shard has received the same rows.
        counts = [each.rowcount for each in results]
        self._count += sum(counts if self._table.is_sharded else counts[:1])

    def _with_defaults(self, block: list[Record], reader: Reader) -> list[Record]:
        """Append the values that have to be computed in one place."""
        layout = self._copy.format
        write = field_writer(layout, is_forced=True)
        columns = [list(map(write, self._defaults(each, len(block)))) for each in self._supplied]
        names = [each.name for each in self._supplied]
        key = names.index(self._table.key) if self._table.key in names else None
        completed = []
        for (row, given_key, _), added in zip(block, zip(*columns, strict=True), strict=True):
            newline = reader.newline_of(row)
            longer = layout.delimiter.join((row[: -len(newline)], *added)) + newline
            completed.append((longer, given_key if key is None else added[key], b""))
        return completed

    def _defaults(self, column: Column, count: int) -> list[bytes | None]:
        """Return the next `count` default values of a column, as text."""
        run = self._run()
        if column.is_auto:
            return [b"%d" % each for each in take_ids(run, self._relation, column, count)]
        value = (
            f"CAST(({self._context.catalog.default_of(column) or 'NULL'}) AS {column.type})::text"
        )
        rows = run.on_coordinator(f"SELECT {value} FROM generate_series(1, {count})").rows
        if uses_sequence(self._context, value):
            make_durable(run)
        return [None if each is None else each.encode() for (each,) in rows]


def _contents(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    return iter(partial(file.read, BLOCK_BYTES), b"")
