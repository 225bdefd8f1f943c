"""Compares the copy with the source, and copies what logical replication does not carry.

The *source* is the database that is being imported, and the *copy* is its counterpart in the
cluster. `copy` is always a connection of the *loader*, a role without a superuser's rights, since
reading or writing a row can run a user's code.

A `Relation` of the kind "r" is a table, and one of the kind "S" a sequence. Its `condition` is SQL
that limits the rows to compare, and is usually empty. A row's *place* is its `ctid`. `composed`
fills each `{}` of a text with a name or with further SQL.
"""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from typing import Any

from psycopg.sql import SQL, Composed, Identifier, Literal

from primacy.engines.seed import Report
from primacy.errors import Corrupt
from primacy.operations.importing.catalog import Relation
from primacy.operations.importing.roles import grant_of
from primacy.operations.importing.servers import Connection, composed, value

PIECE_BYTES = 1 << 20
ROWS_PER_STATEMENT = 50_000
SEQUENCES_PER_QUERY = 200
NAMES_SHOWN = 10

_HASHED_ROWS = """
SELECT hashtextextended(textin(record_out(ROW({}))) COLLATE "C", 0) AS hash, ctid FROM ONLY {} {}"""
_DIGEST = """
SAVEPOINT locks; SELECT count(*), sum(hash) FROM ({}) AS hashed; ROLLBACK TO locks; RELEASE locks"""
"""The rollback releases the table's lock. Thousands of them would fill the server's lock table."""
_LARGE_OBJECTS = """
SELECT oid::int8, md5(lo_get(oid)), pg_get_userbyid(lomowner), ARRAY(
  SELECT DISTINCT ARRAY[CASE WHEN grantee = 0 THEN '' ELSE pg_get_userbyid(grantee) END,
    privilege_type, CASE WHEN is_grantable THEN 'grantable' ELSE '' END]
  FROM aclexplode(lomacl) WHERE grantee <> lomowner ORDER BY 1)
FROM pg_largeobject_metadata"""
_SET_SEQUENCES = """
SELECT count(setval(format('%%I.%%I', schema, name), number, is_called))
FROM unnest(%s::text[], %s::text[], %s::int8[], %s::bool[]) s (schema, name, number, is_called)"""


def require_equal(
    source: Connection, copy: Connection, tables: Sequence[Relation], report: Report
) -> None:
    """Raise `Corrupt` if a table's rows differ. Both connections must be in transactions."""
    if found := [f"{it} ({rows})" for it, rows in _differences(source, copy, tables, report)]:
        raise Corrupt(
            f"the copy differs from the source in {', '.join(found[:NAMES_SHOWN])}",
            hint="The cluster stays closed. If a table was truncated meanwhile, try again."
            " Otherwise run `primacy import --cancel`, and begin again.",
        )


def _differences(
    source: Connection, copy: Connection, tables: Sequence[Relation], report: Report
) -> Iterator[tuple[Relation, str]]:
    """Yield each table whose count or sum of row hashes differs, with both counts as text."""
    with ThreadPoolExecutor(1) as thread:
        for number, table in enumerate(tables):
            report(f"comparing table {number + 1} of {len(tables)}")
            query = composed(_DIGEST, _hashed_rows(table))
            ours = thread.submit(_digest, copy, query)
            if (theirs := _digest(source, query)) != ours.result():
                yield table, f"{theirs[0]} rows on the source, {ours.result()[0]} in the copy"


def _digest(server: Connection, query: Composed) -> tuple[object, ...]:
    cursor = server.execute(query)
    cursor.nextset()  # Skip the result of SAVEPOINT.
    return cursor.fetchall()[0]


def _columns(table: Relation) -> Composed:
    return SQL(", ").join(map(Identifier, table.columns))


def _hashed_rows(table: Relation) -> Composed:
    return composed(_HASHED_ROWS, _columns(table), table.sql, SQL(table.condition))


def make_equal(
    source: Connection, copy: Connection, relations: Sequence[Relation], report: Report
) -> None:
    """Give the copy's tables and sequences the source's contents. Both must be in transactions.

    Only rows that differ are replaced. An old row may break a `NOT VALID` constraint, and could
    not be inserted again.
    """
    copy.execute("SET LOCAL session_replication_role = replica")  # Triggers have already run.
    tables = [each for each in relations if each.kind == "r"]
    changed = [table for table, _ in _differences(source, copy, tables, report)]
    for table in changed:
        report(f"copying {table}")
        missing, surplus = unmatched(_row_hashes(source, table), _row_hashes(copy, table))
        for rows in _batches(table, surplus):
            copy.execute(composed("DELETE {}", rows))
        for rows in _batches(table, missing):
            copy_rows(source, copy, table, rows)
    require_equal(source, copy, changed, report)
    _copy_sequences(source, copy, [each for each in relations if each.kind == "S"])


def _row_hashes(server: Connection, table: Relation) -> Iterator[tuple[int, str]]:
    """Yield the hash and the `ctid` of each row, in the order of the hashes."""
    with server.cursor("hashes") as rows:
        rows.itersize = ROWS_PER_STATEMENT
        query = "SELECT hash, ctid::text FROM ({}) AS hashed ORDER BY hash"
        yield from rows.execute(composed(query, _hashed_rows(table)))


def unmatched(
    wanted: Iterator[tuple[int, str]], present: Iterator[tuple[int, str]]
) -> tuple[list[str], list[str]]:
    """Pair off two sorted lists of rows by hash, and return the places of each one's other rows."""
    missing, surplus = [], []
    candidate = next(present, None)
    for row_hash, place in wanted:
        while candidate and candidate[0] < row_hash:
            surplus.append(candidate[1])
            candidate = next(present, None)
        if candidate and candidate[0] == row_hash:
            candidate = next(present, None)
        else:
            missing.append(place)
    if candidate:
        surplus += [candidate[1], *(place for _, place in present)]
    return missing, surplus


def _batches(table: Relation, places: list[str]) -> Iterator[Composed]:
    for start in range(0, len(places), ROWS_PER_STATEMENT):
        batch = Literal(places[start : start + ROWS_PER_STATEMENT])
        yield composed("FROM ONLY {} WHERE ctid = ANY ({}::tid[])", table.sql, batch)


def copy_rows(source: Connection, copy: Connection, table: Relation, batch: Composed) -> None:
    """Add rows to `table` in the copy. `batch` selects them on the source, from `FROM` onwards."""
    columns = _columns(table)
    destination = composed("{} ({})" if table.columns else "{}", table.sql, columns)
    with (
        source.cursor().copy(composed("COPY (SELECT {} {}) TO STDOUT", columns, batch)) as rows,
        copy.cursor().copy(composed("COPY {} FROM STDIN", destination)) as out,
    ):
        piece = bytearray()
        for row in rows:
            piece += row
            if len(piece) >= PIECE_BYTES:
                out.write(bytes(piece))
                piece.clear()
        out.write(bytes(piece))


def copy_large_objects(source: Connection, copy: Connection, report: Report) -> None:
    """Copy those that differ, with their owners and grants."""

    def described(server: Connection) -> dict[int, list[Any]]:
        return {int(oid): rest for oid, *rest in server.execute(_LARGE_OBJECTS)}

    wanted, present = described(source), described(copy)
    if wanted == present:
        return
    for oid in (each for each in present if present[each] != wanted.get(each)):
        copy.execute("SELECT lo_unlink(%s::oid)", [oid])
    for oid in (each for each in wanted if wanted[each] != present.get(each)):
        _, owner, grants = wanted[oid]
        report(f"copying large object {oid}")
        copy.execute("SELECT lo_create(%s::oid)", [oid])
        for start in count(0, PIECE_BYTES):
            piece = value(source, "SELECT lo_get(%s::oid, %s, %s::int)", oid, start, PIECE_BYTES)
            copy.execute("SELECT lo_put(%s::oid, %s, %s)", (oid, start, piece))
            if len(piece) < PIECE_BYTES:
                break
        what = composed("LARGE OBJECT {}", Literal(oid))
        copy.execute(composed("ALTER {} OWNER TO {}", what, str(owner)))
        for grant in grants:
            copy.execute(grant_of(what, *grant))
    if described(copy) != wanted:
        raise Corrupt("the copied large objects differ from the source's", hint="Try again.")


def _copy_sequences(source: Connection, copy: Connection, sequences: Sequence[Relation]) -> None:
    for start in range(0, len(sequences), SEQUENCES_PER_QUERY):
        selects = (
            composed(
                "SELECT {}, {}, last_value, is_called FROM {}",
                *(Literal(each.schema), Literal(each.name), each.sql),
            )
            for each in sequences[start : start + SEQUENCES_PER_QUERY]
        )
        rows = source.execute(SQL(" UNION ALL ").join(selects)).fetchall()
        copy.execute(_SET_SEQUENCES, [*map(list, zip(*rows, strict=True))])
