"""Merges indexes, views, triggers and header pragmas. The later definition of a name wins.

An object that uses a table or column which was dropped concurrently is discarded. The same test
decides that, whether the object or the drop arrives second.

A `Define` from another site is first translated into this site's names (`translation.py`). If it is
the latest for its name, it replaces the object here. If it cannot be used, it is recorded as a
conflict. Rows that would prevent an index from being created are taken out of their table, and
`visibility.py` then decides which of them return.

A `Define` with empty SQL is a drop. A *stamp* orders the writes of all sites, and `message.seen`
covers the writes that the sender had when it made this one. A `Renaming` gives the present names of
a table and its columns, with None for a dropped one. `keep_loss` records a conflict, and
`due_tables` are those whose withheld rows must be decided again. `fold` normalises a name's case.
"""

from collections.abc import Callable, Mapping

import apsw

from primacy.engines.sqlite.storage.merge.catalog import LinkedTable, SchemaObject, objects_of
from primacy.engines.sqlite.storage.merge.definitions import (
    check_definition,
    fold,
    index_terms,
    normalized,
)
from primacy.engines.sqlite.storage.merge.messages import Define, Key, Message
from primacy.engines.sqlite.storage.merge.metadata import SETTINGS, Metadata
from primacy.engines.sqlite.storage.merge.stamps import has_seen
from primacy.engines.sqlite.storage.merge.translation import Renaming, translated
from primacy.engines.sqlite.storage.merge.visibility import ROW_ERRORS, Visibility
from primacy.sqlwire.quoting import quoted

_RIVALS = {"index": "view", "view": "index"}
"""These kinds share their names with each other, and with tables."""

_USES_DROPPED = "it uses a table or column that was dropped"
_NAME_TAKEN = "a table has taken its name"
_SUPERSEDED = "a later change to this name has won"


class Objects:
    """The schema objects other than tables. `define` runs and logs one statement."""

    def __init__(
        self, metadata: Metadata, visibility: Visibility, define: Callable[[str], None]
    ) -> None:
        self._metadata = metadata
        self._visibility = visibility
        self._define = define

    def merge(self, define: Define, message: Message, renamings: Mapping[str, Renaming]) -> None:
        """Apply another site's definition or drop if it is the latest, or else record its loss.

        `renamings` has the tables that have changed without the writer's knowledge.
        """
        metadata = self._metadata
        kind = define.kind
        name = define.name
        sql, problem = self._as_meant(define, renamings)
        kinds = (kind, _RIVALS.get(kind, kind))
        ours = next((it for it in self._all() if it.kind in kinds and fold(it.name) == name), None)
        is_latest = all(self._stamp_of(each, name) < message.stamp for each in kinds)
        # Record only the stamp for this name, unless a later one is there.
        metadata.put_setting(kind, name, "", "", message.stamp)
        if not problem and normalized(ours.sql if ours else "") == normalized(sql):
            return
        if not is_latest:
            problem = problem or _SUPERSEDED
        elif ours is not None and kind != "pragma":
            self._drop(ours)
        if sql and not problem:
            table = renamings[define.table].name if define.table in renamings else define.table
            problem = self._create(sql, metadata.table(table or "") if kind == "index" else None)
        if problem:
            lost = {"sql": define.sql} if define.sql else {}
            metadata.keep_loss(define.table, {kind: name}, lost, message.stamp, problem)

    def _as_meant(self, define: Define, renamings: Mapping[str, Renaming]) -> tuple[str, str]:
        """Return the statement in this site's names and "", or "" and why it cannot be used."""
        if not define.sql or define.kind == "pragma":
            return define.sql, ""
        if define.kind in _RIVALS and (
            define.name in renamings or self._metadata.table(define.name)
        ):
            return "", _NAME_TAKEN
        sql = translated(self._metadata.connection, define.sql, renamings)
        return ("", _USES_DROPPED) if sql is None else (sql, "")

    def _create(self, sql: str, table: LinkedTable | None) -> str:
        """Create an object, and return "" or the reason why that failed.

        `table` is that of an index.
        """
        try:
            self._define(sql)
        except ROW_ERRORS as error:
            if table is None:
                if not isinstance(error, apsw.SQLError):
                    raise
                return str(error)
            self._make_room(table, sql)
            self._define(sql)
        if table is not None:
            self._visibility.due_tables.add(table.name)
        return ""

    def _make_room(self, table: LinkedTable, sql: str) -> None:
        """Take out the rows that keep an index from being created, to be decided afterwards.

        These are the rows for which its expressions fail, and for a unique index all rows that
        share their value with another.
        """
        check_definition(self._metadata.connection, sql)  # A function may be missing here.
        execute, (terms, condition) = self._metadata.execute, index_terms(sql)
        source = f"FROM {quoted(table.name)} WHERE ({condition})"
        evaluate = f"SELECT {', '.join(f'typeof({each})' for each in terms)} {source}"
        invalid = []
        if not self._succeeds(f"SELECT count(*) FROM (SELECT DISTINCT * FROM ({evaluate}))", ()):
            keys = self._metadata.connection.execute(
                f"SELECT {table.key_sql} FROM {quoted(table.name)}"
            )
            invalid = [it for it in keys if not self._succeeds(f"{evaluate} AND {table.where}", it)]
        self._take_out(table, invalid)
        if normalized(sql)[1] == "unique":
            peers = f"count(*) OVER (PARTITION BY {', '.join(terms)}) AS _primacy_peers"
            present = "".join(f" AND ({each}) NOT NULL" for each in terms)
            counted = f"SELECT {table.key_sql}, {peers} {source}{present}"
            query = f"SELECT {table.key_sql} FROM ({counted}) WHERE _primacy_peers > 1"
            self._take_out(table, list(execute(query)))

    def _succeeds(self, sql: str, key: Key) -> bool:
        try:
            self._metadata.execute(sql, key).fetchall()
        except ROW_ERRORS:
            return False
        return True

    def _take_out(self, table: LinkedTable, keys: list[Key]) -> None:
        for key in keys:
            self._visibility.take_out(table, key, table.read(self._metadata.execute, key) or {})

    def free_name(self, name: str) -> None:
        """Discard the index or view that has the name of an arriving table."""
        for each in self._all():
            if each.kind in _RIVALS and fold(each.name) == name:
                self._discard(each, _NAME_TAKEN)

    def discard_users(self, name: str, renaming: Renaming, message: Message) -> None:
        """Discard what was defined concurrently with the drop of a table or column that it uses."""
        users = [
            each
            for each in self._all()
            if not has_seen(message.seen, self._stamp_of(each.kind, fold(each.name)))
            or (each.kind == "index" and renaming.name is not None)
            if each.kind not in ("table", "pragma")
            and translated(self._metadata.connection, each.sql, {name: renaming}) is None
        ]
        for each in sorted(users):  # Triggers come before the views that would take them along.
            self._discard(each, _USES_DROPPED)

    def alter(self, sql: str) -> None:
        """Run an ALTER TABLE, which SQLite refuses while any view or trigger is invalid.

        Such objects are dropped first, and created again afterwards.
        """
        aside: list[SchemaObject] = []
        while True:
            try:
                self._define(sql)
                break
            except apsw.SQLError as error:
                objects = self._all()
                invalid = next((each for each in objects if _is_blamed(each, error)), None)
                if invalid is None:
                    raise
                self._drop(invalid)
                aside += objects - self._all()
        # Views are created before the triggers on them.
        for each in sorted(aside, reverse=True):
            self._define(each.sql)

    def _all(self) -> set[SchemaObject]:
        return objects_of(self._metadata.connection.execute)

    def _stamp_of(self, kind: str, name: str) -> int:
        """Return the stamp of the latest definition or drop of an object, or 0 if there is none."""
        find = f"SELECT stamp FROM {SETTINGS} WHERE kind = ? AND name = ?"
        return self._metadata.execute(find, (kind, name)).get or 0

    def _drop(self, found: SchemaObject) -> None:
        self._define(f"DROP {found.kind} {quoted(found.name)}")
        if found.kind == "index":
            self._visibility.due_tables.add(fold(found.table))

    def _discard(self, found: SchemaObject, reason: str) -> None:
        self._drop(found)
        key = {found.kind: fold(found.name)}
        stamp = self._stamp_of(found.kind, fold(found.name))
        self._metadata.keep_loss(fold(found.table), key, {"sql": found.sql}, stamp, reason)


def _is_blamed(found: SchemaObject, error: apsw.SQLError) -> bool:
    """Whether SQLite's error names this view or trigger as invalid."""
    start = f"error in {found.kind} {found.name}"
    is_optional = found.kind in ("view", "trigger")
    return is_optional and str(error).startswith((f"{start}:", f"{start} after "))
