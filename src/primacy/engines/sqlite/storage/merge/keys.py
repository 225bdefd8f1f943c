"""Generates `INTEGER PRIMARY KEY` values from a range that belongs to one origin.

SQLite always continues after a table's largest key, which may be another site's. A client's INSERT
is therefore rewritten to call `primacy_key()` wherever it leaves the key to SQLite. An INSERT
inside a trigger cannot be rewritten, so a temporary trigger replaces its row instead.

An *origin* is the number under which a site writes, and forms the upper bits of its keys. For
example, `INSERT INTO t (a) VALUES (1)` becomes:

    INSERT INTO t ("a", "id") VALUES(1, primacy_key('t'))

These rules apply:

- All tables of a site share one sequence, and keys are not reused.
- The range follows from the site's origin id, which a new or restored site draws from those of the
  4,095 that it has not seen. If two sites draw the same one before they hear of each other, their
  link is refused or stops, and one of them must start again from a copy.
- In a table into which one of the statement's triggers inserts, a supplied key of -1 is replaced by
  a generated one.
- In a table with another kind of primary key, `rowid` differs between sites.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.images import Cell
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.definitions import Token, fold, items_of, tokens_of
from primacy.engines.sqlite.storage.merge.metadata import ORIGINS, Metadata
from primacy.engines.sqlite.storage.schema import SITE
from primacy.engines.sqlite.storage.sql_text import literal
from primacy.engines.sqlite.storage.temporary import drop_temporary_triggers
from primacy.errors import Rejected
from primacy.sqlwire.quoting import quoted

RANGE_BITS = 40
"""With 12 bits of origin, keys stay below 2**53 and are exact as JSON numbers."""


class KeyGenerator:
    """One sequence for all tables. `last` is stored with the origin's position."""

    def __init__(self, metadata: Metadata, rules: Authorizer, refresh: Callable[[], None]) -> None:
        """`refresh` loads the site's metadata again if it is stale, as after a rollback."""
        self._metadata = metadata
        self._rules = rules
        self._refresh = refresh
        self._execute = metadata.connection.cursor().execute
        self._in_triggers = False
        self.last = 0
        metadata.connection.create_scalar_function("primacy_key", self._next_key, 1)
        metadata.connection.create_scalar_function(
            "primacy_replaces_key", lambda *_: self._in_triggers, 0
        )

    def load(self, origin: int) -> None:
        """Continue after the last key of this origin, or start at the beginning of its range."""
        stored = self._execute(f"SELECT last_key FROM {ORIGINS} WHERE origin = ?", (origin,)).get
        if self.last >> RANGE_BITS != origin:
            self.last = origin << RANGE_BITS
        self.last = max(self.last, stored or 0)

    def _next_key(self, *names: Cell) -> int:
        """Implement `primacy_key(table)`: return the range's next key that the table lacks."""
        self._refresh()
        table = self._metadata.table(str(names[0]))
        # The remainder is 0 once the range is used up.
        while table is not None and (self.last + 1) % (1 << RANGE_BITS):
            self.last += 1
            if not self._execute(table.select, (self.last,)).fetchall():
                return self.last
        raise Rejected(f"no key can be generated for {names[0]}", hint="Give the key explicitly.")

    @contextmanager
    def in_triggers(self, tables: Iterable[str]) -> Iterator[None]:
        """Generate keys for the rows that triggers insert into these tables.

        SQLite does not fire a trigger that is already running, and the inserts may be nested. A
        table therefore gets as many temporary triggers as it has occurrences in `tables`.
        """
        counts = Counter(filter(None, map(self._metadata.table, tables)))
        with self._rules.as_caller(Caller.OWN):
            for table, count in counts.items():
                for number in range(count):
                    self._execute(_trigger_for(table, number))
        self._in_triggers = True
        try:
            yield
        finally:
            self._in_triggers = False

    def drop_triggers(self) -> None:
        """Drop the temporary triggers.

        They list their table's columns, so a schema change needs this.
        """
        drop_temporary_triggers(self._metadata.connection)


def _trigger_for(table: LinkedTable, number: int) -> str:
    """A trigger that inserts a row again with a generated key, and skips the original insert.

    A BEFORE trigger sees -1 for a key that has not been chosen yet.
    """
    name = quoted(table.name)
    key = quoted(table.key_names[0])
    columns = [quoted(each) for each in table.columns.values()]
    values = [f"primacy_key({literal(table.name)})", *(f"NEW.{each}" for each in columns)]
    return (
        f"CREATE TEMP TRIGGER IF NOT EXISTS {quoted(f'{SITE}_key{number}_{table.name}')} "
        f"BEFORE INSERT ON main.{name} WHEN NEW.{key} = -1 AND primacy_replaces_key() BEGIN "
        f"INSERT INTO {name}({', '.join([key, *columns])}) VALUES({', '.join(values)}); "
        "SELECT RAISE(IGNORE); END"
    )


def with_generated_key(sql: str, table: LinkedTable) -> str:
    """Rewrite a valid INSERT into a table with an INTEGER PRIMARY KEY."""
    # `source` is the VALUES clause or the query.
    column_list, source = parts_of_insert(sql)
    head = sql[: (column_list or source[0]).start]
    tail = sql[source[-1].end :]
    key = fold(table.key_names[0])
    generated = f"primacy_key({literal(table.name)})"
    if source[0].word == "default":
        return f"{head}({quoted(key)}) VALUES({generated}) {tail}"
    if column_list is None:
        columns = [each for each in table.spelling if each in (key, *table.columns.values())]
    else:  # A name that is not a column's is one of the rowid's.
        names = (item[0].name for item in items_of(sql, column_list))
        columns = [each if each in table.spelling else key for each in names]
    is_one_row = [each.word for each in source] == ["values", "("]
    if is_one_row:
        expressions = [sql[item[0].start : item[-1].end] for item in items_of(sql, source[1])]
    else:
        expressions = [f"c{at}" for at in range(len(columns))]
    values = [
        f"coalesce({value}, {generated})" if column == key else value
        for column, value in zip(columns, expressions, strict=True)
    ]
    if key not in columns:
        columns.append(key)
        values.append(generated)
    head += f"({', '.join(map(quoted, columns))})"
    if is_one_row:
        return f"{head} VALUES({', '.join(values)}) {tail}"
    # Without `WHERE 1`, SQLite would take the ON of an upsert for part of a join.
    return (  # MATERIALIZED makes the keys follow the query's ORDER BY.
        f"{head} WITH primacy_rows({', '.join(expressions)}) AS MATERIALIZED "
        f"({sql[source[0].start : source[-1].end]}) "
        f"SELECT {', '.join(values)} FROM primacy_rows WHERE 1 {tail}"
    )


def parts_of_insert(sql: str) -> tuple[Token | None, list[Token]]:
    """The column list, if there is one, and the tokens that produce the rows."""
    tokens = tokens_of(sql)
    words = [*(each.word for each in tokens), ";"]
    # Pass INTO and the table's name, with any schema and alias.
    start = words.index("into") + 2
    while words[start] in (".", "as"):
        start += 2
    column_list = tokens[start] if words[start] == "(" else None
    # The source runs from after the column list to an upsert clause, RETURNING or the end.
    end = start = start + (column_list is not None)
    upserts = (["on", "conflict", "("], ["on", "conflict", "do"])
    while words[end] not in (";", "returning") and words[end : end + 3] not in upserts:
        end += 1
    return column_list, tokens[start:end]
