"""The records of open and resolved conflicts. `catalog.py` describes their tables.

A conflict is *open* from when `detection.py` finds it until a repair (`repair.py`) has given its
row one version. Each site has its own open conflicts. The records of repairs are replicated, which
lets the other sites close theirs. A *position* here is a JSON object with the last sequence of each
site's GTID domain.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from typing import Any, NamedTuple, cast

import msgspec

from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.sites.catalog import origin_name
from primacy.engines.mariadb.sites.log_stream import Place
from primacy.engines.mariadb.sites.versions import Change, Versions


class RowConflict(NamedTuple):
    """A transaction of another site met a version of a row that it did not expect."""

    row_id: str
    domain: int
    sequence: int
    place: Place
    """Where the competing versions begin in this site's log."""
    change: Change
    """From the version that this site had to the one that it received."""

    @property
    def had_no_effect(self) -> bool:
        """Whether both sites made the same change. That is not logged, so `place` may be early."""
        return self.change.before == self.change.after


class TableConflict(NamedTuple):
    """The sites may differ in a way that no repair can correct, so an operator must be told."""

    table: str
    """Empty if it is not known."""
    domain: int
    sequence: int
    problem: str

    @property
    def row_id(self) -> str:
        return blake2b(msgspec.msgpack.encode(self), digest_size=16).hexdigest()


def position_from(text: str | bytes) -> dict[int, int]:
    return msgspec.json.decode(text, type=dict[int, int])


def record(
    sql: Connection, versions: Versions, found: Iterable[RowConflict | TableConflict]
) -> None:
    """Store open conflicts with one commit. Those found before an error are kept."""
    sql.begin()
    try:
        for conflict in found:
            if isinstance(conflict, TableConflict):
                record_table(sql, conflict)
                continue
            table, had, received, *_ = conflict.change
            local, other = (versions.readable(table, each) for each in (had, received))
            _record(sql, conflict, table.label, {"local": local, "received": other})
    finally:
        if sql.open:
            sql.commit()


def record_table(sql: Connection, conflict: TableConflict) -> None:
    _record(sql, conflict, conflict.table, {"problem": conflict.problem})


def _record(
    sql: Connection, conflict: RowConflict | TableConflict, table: str, shown: Mapping[str, object]
) -> None:
    rows(
        sql,
        "REPLACE INTO primacy_site.conflicts"
        " VALUES (%s, %s, %s, UNIX_TIMESTAMP(), %s, %s, %s, _binary %s)",
        *(conflict.row_id, conflict.domain, conflict.sequence, table),
        *(origin_name(sql, conflict.domain), json.dumps(shown), msgspec.msgpack.encode(conflict)),
    )


def record_resolved(
    sql: Connection, row_id: str, table: str, position: str, keep: str, shown: Mapping[str, object]
) -> None:
    rows(
        sql,
        "INSERT INTO primacy_site.resolved VALUES (NULL, %s, %s, UNIX_TIMESTAMP(), %s, %s, %s)",
        *(row_id, position, table, keep, json.dumps(shown)),
    )


def close_resolved(sql: Connection) -> None:
    """Forget the conflicts whose row was repaired by a site that had their transaction."""
    rows(
        sql,
        "DELETE FROM primacy_site.conflicts WHERE EXISTS (SELECT 1 FROM primacy_site.resolved r"
        " WHERE r.row_id = conflicts.row_id"
        """ AND sequence <= JSON_VALUE(r.position, CONCAT('$."', domain, '"')))""",
    )


def open_conflicts[T: (RowConflict, TableConflict)](sql: Connection, kind: type[T]) -> Iterator[T]:
    query = "SELECT encoded FROM primacy_site.conflicts WHERE (versions LIKE %s) = %s"
    for row in rows(sql, query, '{"problem"%', kind is TableConflict):
        yield msgspec.msgpack.decode(cast(bytes, row["encoded"]), type=kind)


def describe_open(sql: Connection) -> str:
    """Describe one open conflict, or return an empty string if there is none.

    The text names no values, since it goes to the store, whose readers are not SQL users.
    """
    columns = "site, table_name, JSON_VALUE(versions, '$.problem') AS problem"
    for row in rows(sql, f"SELECT {columns} FROM primacy_site.conflicts LIMIT 1"):
        what = f"site {row['site']} and another site changed the same row of {row['table_name']}"
        return str(row["problem"] or what)
    return ""


def count(sql: Connection) -> int:
    tables = ("conflicts", "resolved")
    return sum(integer(sql, f"SELECT COUNT(*) FROM primacy_site.{each}") for each in tables)


def listed(sql: Connection, table: str | None, limit: int) -> list[dict[str, Any]]:
    """Return the open conflicts and then the resolved ones, newest first.

    `table` may be given with or without its database. None selects all tables.
    """
    found: list[dict[str, Any]] = []
    for state, source, order in (("open", "conflicts", "time_s"), ("resolved", "resolved", "id")):
        query = (
            f"SELECT time_s, table_name AS `table`, site, versions FROM primacy_site.{source}"
            " WHERE %s IN ('', table_name, SUBSTRING_INDEX(table_name, '.', -1))"
            f" ORDER BY {order} DESC LIMIT %s"
        )
        for row in map(dict, rows(sql, query, table or "", limit - len(found))):
            shown = json.loads(str(row.pop("versions")))
            found.append({"state": state, **row, **shown})
    return found


def repair_counts(sql: Connection) -> dict[int, int]:
    """How many repairs of each domain a site has applied."""
    found = rows(sql, "SELECT domain, serial FROM primacy_site.repairs")
    return {int(str(row["domain"])): int(str(row["serial"])) for row in found}


def record_repair(sql: Connection, position: str) -> None:
    rows(
        sql,
        "INSERT INTO primacy_site.repairs VALUES (@@gtid_domain_id, 1, %s)"
        " ON DUPLICATE KEY UPDATE serial = serial + 1, position = VALUES(position)",
        position,
    )
