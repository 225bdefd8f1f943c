"""Finds the conflicts of changes whose rows are in no log: statements and cascades.

If one site truncates a table while another inserts a row, the row survives only at the first. Both
logs have the same two transactions, so `detection.py` sees no difference. Their *order* differs,
though. A write is *unseen* by a peer's transaction if it precedes that transaction in this site's
log, but not in the peer's. Between any two sites that disagree on the order, some link sees this.

- A statement that removes a table's rows conflicts with each unseen write to that table.
- A cascade conflicts with an unseen write of a child row. Usually the peer notices that itself,
  because it lacks the parent when the write arrives. It does not if the parent's key exists again
  by then. So a transaction that *supplies* a key, by an insert or an update, conflicts with each
  unseen row that refers to it. That row had a parent here, which must have been removed since. The
  rule therefore also covers a parent that was itself removed by a cascade. An update also
  supplies the keys to which its own cascade carries the new value.

The rows of a `TRUNCATE` and of a cascade become ordinary conflicts. For other statements, and in a
table without a key, it is not known which rows were affected, so the conflict names the table.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator
from functools import cache, cached_property
from itertools import groupby, takewhile
from typing import NamedTuple

from primacy.engines.mariadb.binlog.row_events import (
    NO_FOREIGN_KEY_CHECKS,
    WRITE,
    Image,
    Table,
)
from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.gtid import Gtid
from primacy.engines.mariadb.inexact_logging import decoded
from primacy.engines.mariadb.sites import catalog
from primacy.engines.mariadb.sites.conflicts import RowConflict, TableConflict
from primacy.engines.mariadb.sites.log_stream import Place, Server, Transaction
from primacy.engines.mariadb.sites.versions import Versions
from primacy.sqlwire.table_names import TableName

_CASCADES = f"""
SELECT ID, {decoded("REF_NAME", 1)} AS parent_db, {decoded("REF_NAME", -1)} AS parent,
  {decoded("FOR_NAME", 1)} AS child_db, {decoded("FOR_NAME", -1)} AS child,
  REF_COL_NAME, FOR_COL_NAME FROM information_schema.INNODB_SYS_FOREIGN
JOIN information_schema.INNODB_SYS_FOREIGN_COLS USING (ID) WHERE TYPE & 15 ORDER BY ID, POS"""

type _Writes = dict[Hashable, list[tuple[Gtid, Place]]]
"""The transactions that have written to each target."""


class Cascade(NamedTuple):
    """A foreign key with CASCADE or SET NULL."""

    parent: TableName
    child: TableName
    parent_columns: tuple[str, ...]
    child_columns: tuple[str, ...]
    is_indirect: bool = False
    """Whether it stands for a chain of foreign keys, along which an update passes these columns."""


class _Cause(NamedTuple):
    """A peer's transaction that has met an unseen write."""

    gtid: Gtid
    has_known_rows: bool


def cascades(sql: Connection) -> list[Cascade]:
    found = []
    columns = ([*map(str, row.values())] for row in rows(sql, _CASCADES))
    for (_, *names), group in groupby(columns, lambda each: each[:5]):
        parents, children = zip(*(each[5:] for each in group), strict=True)
        found.append(Cascade(TableName(*names[:2]), TableName(*names[2:]), parents, children))
    return found


def _with_chains(keys: list[Cascade]) -> set[Cascade]:
    found, pending = set(keys), list(keys)
    while pending:
        first = pending.pop()
        sources = dict(zip(map(str.lower, first.child_columns), first.parent_columns, strict=True))
        for then in (each for each in keys if each.parent == first.child):
            pairs = zip(map(str.lower, then.parent_columns), then.child_columns, strict=True)
            if passed := {child: sources[name] for name, child in pairs if name in sources}:
                columns = tuple(passed.values()), tuple(passed)
                chain = Cascade(first.parent, then.child, *columns, is_indirect=True)
                pending += {chain} - found
                found.add(chain)
    return found


def cascading_from(sql: Connection, tables: set[TableName]) -> set[TableName]:
    """Return the tables that a cascade from these can change."""
    keys, reached = cascades(sql), set[TableName]()
    while more := {it.child for it in keys if it.parent in tables | reached} - reached:
        reached |= more
    return reached


class HiddenChanges:
    """Pass one domain's transactions to `note` in order, and then call `conflicts` once.

    A *target* is what a write and such a change can have in common: a table, a database (a table
    with an empty name), or a foreign key with its value.
    """

    def __init__(self, own: Server, peer: Server, versions: Versions) -> None:
        self._own = own
        self._versions = versions
        self._sent: dict[Gtid, Place] = {}
        """The transactions that may conflict, with their places in the peer's log."""
        self._seen_by = cache(lambda gtid: catalog.positions_at(peer.sql, *self._sent[gtid]))
        self._removed: set[TableName] = set()
        self._supplied: set[Cascade] = set()

    def note(self, sent: Transaction) -> None:
        """Take a transaction from the peer's log that this site has logged too."""
        removed = self._removed_by(sent)
        supplied = {cascade for cascade, _, _ in self._supplied_by(sent)}
        if removed or supplied:
            self._sent[sent.gtid] = sent.place
            self._removed.update(removed)
            self._supplied |= supplied

    def conflicts(self) -> Iterator[RowConflict | TableConflict]:
        """Yield the conflicts. In each, the peer's version is the row without the unseen writes."""
        if not self._sent or not (unseen := self._unseen_writes()):
            return
        found: dict[tuple[str, Gtid], RowConflict] = {}
        tables = set()
        last = max(unseen)
        for logged in takewhile(lambda it: it.place <= last, self._own.log_from(min(unseen))):
            if not (causes := unseen.get(logged.place)):
                continue
            for table, target in self._written_by(logged):
                if (cause := causes.get(target)) and not self._has_rows(table, cause):
                    tables.add((table.label, cause.gtid))
            for row_id, change in self._versions.changes(logged).items():
                for target in self._targets(change.table, change.after):
                    if (cause := causes.get(target)) and cause.has_known_rows:
                        theirs = None if isinstance(target, TableName) else change.before
                        source = cause.gtid.domain, cause.gtid.sequence, logged.place
                        new = RowConflict(row_id, *source, change._replace(after=theirs))
                        first = found.get((row_id, cause.gtid), new)
                        latest = first.change._replace(before=change.after)
                        found[row_id, cause.gtid] = first._replace(change=latest)
        yield from (each for each in found.values() if not each.had_no_effect)
        for label, gtid in tables:
            site = catalog.origin_name(self._own.sql, gtid.domain)
            problem = f"site {site} removed or moved rows of {label} while another site wrote to it"
            yield TableConflict(label, gtid.domain, gtid.sequence, problem)

    def _has_rows(self, table: Table, cause: _Cause) -> bool:
        return cause.has_known_rows and self._versions.shape(table) is not None

    def _unseen_writes(self) -> dict[Place, dict[Hashable, _Cause]]:
        """Map the place of each conflicting write to its targets, and to what has met it there."""
        unseen: dict[Place, dict[Hashable, _Cause]] = defaultdict(dict)
        first, last = next(iter(self._sent)), next(reversed(self._sent))
        writes: _Writes = defaultdict(list)
        for logged in self._own.log_after(self._seen_by(first)):
            if logged.gtid.domain != last.domain:
                self._add_writes(logged, writes)
            elif writes and logged.gtid in self._sent:
                for target, has_known_rows in self._met_by(logged):
                    for gtid, place in writes.pop(target, ()):
                        if gtid.sequence > self._seen_by(logged.gtid).get(gtid.domain, 0):
                            unseen[place][target] = _Cause(logged.gtid, has_known_rows)
            if logged.gtid == last:
                break
        return unseen

    def _add_writes(self, logged: Transaction, writes: _Writes) -> None:
        for table, is_truncated in self._removed_by(logged).items():
            if is_truncated:  # The earlier rows are gone in either order.
                writes.pop(table, None)
        for target in {target for _, target in self._written_by(logged)}:
            writes[target].append((logged.gtid, logged.place))

    def _met_by(self, logged: Transaction) -> Iterator[tuple[Hashable, bool]]:
        """Yield the targets of a hidden change, and whether it affects all rows that have one."""
        yield from self._removed_by(logged).items()
        for cascade, table, image in self._supplied_by(logged):
            yield (cascade, self._versions.weights(table, cascade.parent_columns, image)), True

    def _written_by(self, logged: Transaction) -> Iterator[tuple[Table, Hashable]]:
        children = {each.child for each in self._supplied}
        for event in logged.events():
            is_child = event.table.table_name in children
            for image in (after for _, after in event.changes()) if is_child else [None]:
                yield from ((event.table, each) for each in self._targets(event.table, image))

    def _targets(self, table: Table, image: Image | None) -> Iterator[Hashable]:
        yield from self._removed & {table.table_name, TableName(table.database, "")}
        for cascade in self._supplied:
            if image and cascade.child == table.table_name:
                key = self._versions.weights(table, cascade.child_columns, image)
                if key and None not in key:
                    yield cascade, key

    def _removed_by(self, transaction: Transaction) -> dict[TableName, bool]:
        statement = transaction.statement
        return statement.removed_tables(folds_case=self._folds_case) if statement else {}

    def _supplied_by(self, transaction: Transaction) -> Iterator[tuple[Cascade, Table, Image]]:
        """Yield each parent row whose key is new, with a foreign key that refers to it."""
        if not self._by_parent:
            return
        # A repair deletes and inserts rows without cascading, and so does an overwriting insert.
        if any(each.table.database == catalog.DATABASE for each in transaction.events()):
            return
        may_have_cascaded = False
        for event in transaction.events():
            table = event.table
            for cascade in self._by_parent.get(table.table_name, ()):
                may_have_cascaded |= event.kind != WRITE and not event.flags & NO_FOREIGN_KEY_CHECKS
                if event.is_displacing and not may_have_cascaded:
                    continue
                key = self._versions.indexes(table, cascade.parent_columns)
                for before, after in event.changes():
                    is_changed = before and after and any(before[at] != after[at] for at in key)
                    if after and (is_changed or not (before or cascade.is_indirect)):
                        yield cascade, table, after

    @cached_property
    def _by_parent(self) -> dict[TableName, list[Cascade]]:
        found = defaultdict(list)
        for each in _with_chains(cascades(self._own.sql)):
            found[each.parent].append(each)
        return found

    @cached_property
    def _folds_case(self) -> bool:
        return bool(integer(self._own.sql, "SELECT @@lower_case_table_names"))
