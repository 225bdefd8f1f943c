"""Commits a repair: a transaction that gives each conflicting row one version at all sites.

It logs a delete of every such row, followed by an insert of the winner, so its result does not
depend on what a receiving site holds. Rows that compete with these for a unique value are included.
Call `repair` while holding `channels.exclusive`, with no channel running.

A *channel* replicates from another site. Each site writes under GTID *domains* of its own, and a
`Place` is a file and an offset in this site's binary log. The operator names the site to *keep*. An
*image* is one version of a row, and None means that the row does not exist. A *rival* is a row
without a conflict that holds a unique value which one of the versions needs. The transaction takes
these steps:

1. Delete the conflicting rows, which locks them.
2. Read the log since each conflict, and choose the kept site's last version as the *winner*.
3. Try to insert every version. If a rival is in the way, delete it too, and choose again.
4. Insert the winners. A row whose winner no longer fits goes back to an earlier version.
5. Record the winning and losing versions, and the position up to which writes were considered.

A conflict of a whole table is only recorded as resolved. The operator is told to compare the sites.
"""

import json
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import partial

from primacy.engines.mariadb.binlog.row_events import DELETE, WRITE, Image, Table
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.sites import catalog, channels, conflicts
from primacy.engines.mariadb.sites.conflicts import RowConflict, TableConflict
from primacy.engines.mariadb.sites.hidden_changes import cascading_from
from primacy.engines.mariadb.sites.log_stream import Place, Server, Transaction
from primacy.engines.mariadb.sites.versions import Change, Versions, row_versions
from primacy.errors import Conflict

_MANUAL_HINT = "Correct its rows by hand, as the guide to MariaDB sites describes."


@dataclass(slots=True)
class _Row:
    """The competing versions of one row."""

    # Its earliest conflict, unless both sites made the same change in that one and a later one
    # differs.
    first: RowConflict
    since: Place
    """The earliest place of its conflicts."""
    is_rival: bool = False
    """The row had no conflict itself, but took a unique value of one that had."""
    latest: dict[int, tuple[int, Image | None]] = field(default_factory=dict)
    """The sequence and result of each domain's last write since `first`, in log order."""
    winner: Image | None = None

    @property
    def table(self) -> Table:
        return self.first.change.table

    @property
    def sample(self) -> Image:
        return self.first.change.sample

    def note(self, domain: int, sequence: int, change: Change) -> None:
        """Record a change as its domain's last write, unless the row was only displaced.

        A row is displaced when it is removed because another row takes one of its unique values.
        """
        if not change.is_displaced and sequence >= self.latest.get(domain, (0, None))[0]:
            self.latest.pop(domain, None)
            self.latest[domain] = sequence, change.after

    def note_logged(self, logged: Transaction, change: Change) -> None:
        """Record a change from this site's log, if it can compete with the conflict's."""
        is_same = change.after == self.first.change.before and not change.is_displaced
        if is_same and self.first.had_no_effect:
            self.latest.clear()  # The sites agreed on this version, so earlier ones do not compete.
        if logged.place >= self.first.place or logged.gtid.domain in self.latest:
            self.note(logged.gtid.domain, logged.gtid.sequence, change)

    def choose(self, kept: Collection[int]) -> None:
        """Set the winner: the last write of the `kept` domains, or of any domain for a rival.

        If they have not written since the conflict, it is the version that the conflict replaced.
        """
        written = [it for domain, (_, it) in self.latest.items() if self.is_rival or domain in kept]
        self.winner = written[-1] if written else self.first.change.before

    def images(self) -> list[Image]:
        """Return every version in which the row exists, or else one that names its key."""
        return list(filter(None, [self.winner, *self.losers()])) or [self.sample]

    def losers(self) -> list[Image | None]:
        """Return the competing versions other than the winner."""
        written = [image for _, image in self.latest.values()]
        images = written[-1:] if self.is_rival else [self.first.change.before, *written]
        return [each for each in dict.fromkeys(images) if each != self.winner]


def repair(own: Server, keep: str) -> str:
    """Give each conflicting row the version of the site `keep`, and say what was done."""
    with own.connect() as session, row_versions(own) as versions:
        done = _Repair(own, session, versions, keep).commit()
    conflicts.close_resolved(own.sql)
    return done


class _Repair:
    def __init__(self, own: Server, session: Connection, versions: Versions, keep: str) -> None:
        self._own = own
        self._session = session
        self._versions = versions
        self._keep = keep
        self._kept = {each.domain for each in catalog.origins(own.sql) if each.name == keep}
        self._rows = _disputed_rows(own.sql, versions)
        self._tables = list(conflicts.open_conflicts(own.sql, TableConflict))
        rows(session, "SET sql_log_bin = 1")
        self._writer = own.writer(session)

    def commit(self) -> str:
        """Run the steps of the module's introduction, and say what was done."""
        self._session.begin()
        # A table that has been dropped since has no shape.
        existing = [row for row in self._rows.values() if self._versions.shape(row.table)]
        with channels.ignoring_conflicts(self._own.sql):
            for row in existing:  # Deleting first locks the rows against local writes.
                self._writer.write(row.table, DELETE, [row.sample])
        position = self._choose_winners()
        # Try each version. This logs a delete even if the row is missing here, and finds the rows
        # that the version displaces at other sites.
        blocked = [(row.table, image) for row in existing for image in row.images()]
        while blocked := [each for each in blocked if not self._writer.fits(*each)]:
            table = blocked[0][0]
            rivals = self._delete_rivals(table, [image for of, image in blocked if of == table])
            self._rows |= rivals
            existing += rivals.values()
            position = self._choose_winners()
        # The first row to be inserted gets a contested unique value.
        existing.sort(key=lambda row: (self._kept.isdisjoint(row.latest), row.is_rival))
        self._revert([it for it in existing if not self._insert(it, it.winner)])
        self._record(position)
        self._session.commit()
        return self._describe()

    def _describe(self) -> str:
        """Count the repaired rows, and name the tables that the repair cannot make equal."""
        # A cascade may have run at the site that deleted a row or changed its key.
        removed = (it for it in self._rows.values() if None in (it.winner, *it.losers()))
        children = cascading_from(self._own.sql, {each.table.table_name for each in removed})
        names = {*map(str, children), *(each.table or "other tables" for each in self._tables)}
        done = f"conflicting rows that now have the version of site {self._keep}: {len(self._rows)}"
        if not names:
            return done
        return (
            f"{done}. The log lacks changes to {', '.join(sorted(names))}, so the sites may still"
            " differ there. Run `primacy link verify`, and copy each table that differs from the"
            " site of your choice, as the guide to conflicts describes."
        )

    def _choose_winners(self) -> str:
        """Choose each row's winner. Return the position up to which writes were considered."""
        position = json.dumps(catalog.positions(self._own.sql))
        since = min((row.since for row in self._rows.values()), default=None)
        for logged in self._own.log_from(since) if since else ():
            for row_id, change in self._versions.changes(logged, only=self._rows).items():
                self._rows[row_id].note_logged(logged, change)
        for row in self._rows.values():
            row.choose(self._kept)
        return position

    def _delete_rivals(self, table: Table, blocked: list[Image]) -> dict[str, _Row]:
        """Delete and return at least one row that holds a unique value of these images.

        The rows are found in the log, newest file first. Raises `Conflict` if there is none.
        """
        with self._versions.collisions(table, blocked) as collides:
            for file in self._own.files_newest_first():
                candidates: dict[str, _Row] = {}
                for logged in file:
                    source = logged.gtid.domain, logged.gtid.sequence, logged.place
                    for row_id, step in self._versions.steps(logged):
                        candidates.pop(row_id, None)
                        if step.table == table and collides(step.after):
                            first = RowConflict(row_id, *source, step)
                            candidates[row_id] = _Row(first, logged.place, is_rival=True)
                # The log does not show the rows that a cascade or TRUNCATE has removed.
                delete = partial(self._writer.try_write, table, DELETE)
                if rivals := {
                    row_id: row for row_id, row in candidates.items() if delete(row.sample)
                }:
                    return rivals
        what = f"a row of {table.label} that is not in the log has a conflicting unique value"
        raise Conflict(what, hint=_MANUAL_HINT)

    def _insert(self, row: _Row, image: Image | None) -> bool:
        """Make a version the winner, unless another row has one of its unique values."""
        fits = self._writer.try_write(row.table, WRITE, image)
        row.winner = image if fits else None
        return fits

    def _revert(self, losers: list[_Row]) -> None:
        """Give each row its last earlier version that fits. Before its insert, that is None."""
        waiting = {row.first.row_id: row for row in losers}
        for file in self._own.files_newest_first():
            if not waiting:
                return
            earlier = [
                (row_id, change.before)
                for logged in file
                for row_id, change in self._versions.changes(logged, only=waiting).items()
                if logged.place <= waiting[row_id].first.place
                and change.table == waiting[row_id].table
            ]
            for row_id, image in reversed(earlier):
                if row_id in waiting and self._insert(waiting[row_id], image):
                    del waiting[row_id]

    def _record(self, position: str) -> None:
        readable = self._versions.readable
        record = partial(conflicts.record_resolved, self._session)
        for row in self._rows.values():
            losing = [readable(row.table, each) for each in row.losers()]
            shown = {"winning": readable(row.table, row.winner), "losing": losing}
            record(row.first.row_id, row.table.label, position, self._keep, shown)
        for each in self._tables:
            problem: dict[str, object] = {"problem": each.problem, "winning": None, "losing": []}
            record(each.row_id, each.table, position, self._keep, problem)
        conflicts.record_repair(self._session, position)


def _disputed_rows(sql: Connection, versions: Versions) -> dict[str, _Row]:
    """Group the open conflicts by row. Raises `Conflict` if a table's width has changed."""
    disputed: dict[str, _Row] = {}
    found = conflicts.open_conflicts(sql, RowConflict)
    for conflict in sorted(found, key=lambda it: (it.place, it.sequence)):
        table = conflict.change.table
        if (shape := versions.shape(table)) and shape.width != table.width:
            what = f"the columns of {table.label} have changed since its conflict"
            raise Conflict(what, hint=_MANUAL_HINT)
        row = disputed.setdefault(conflict.row_id, _Row(conflict, conflict.place))
        if row.first.had_no_effect and not conflict.had_no_effect:
            row.first = conflict
        row.note(conflict.domain, conflict.sequence, conflict.change)
    return disputed
