"""Finds the rows that have changed on the source of a move.

Only identities are reported. The mover reads the current rows itself, so neither the order of the
changes nor a repetition matters.

A row's *identity* is its primary key, or its shard key if it has none. `TriggerLog` serves
PostgreSQL, MariaDB and MySQL, and `FeedLog` serves SQLite. One call of `pending` is a *pass*, which
yields batches until it has caught up. A change is reported again in the next pass, unless the
caller has run the batch's `deletions` or passes its `position`.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from primacy.driver import feed
from primacy.errors import Rejected
from primacy.sharding.map.model import Table
from primacy.sharding.moves.engines.base import BATCH_ROWS, Row, ShardRows, identity

Identities = Mapping[str, list[Row]]
"""By table name."""


@dataclass
class Batch:
    identities: dict[str, list[Row]] = field(default_factory=lambda: defaultdict(list))
    deletions: list[str] = field(default_factory=list)
    """Statements that remove these changes from the source's logs."""
    position: str = ""
    """The position in the change feed after these changes."""
    is_last: bool = False
    """No further batch follows in this pass."""


class TriggerLog:
    """Changes in tables that triggers fill. They are replicated, and so survive a failover."""

    def __init__(self, source: ShardRows, logs: Mapping[str, Table]) -> None:
        self._source = source
        self._logs = logs

    def pending(self, _position: str) -> Iterator[Batch]:
        """Yield the logged changes. Only `FeedLog` needs a position.

        Each table in `logs` is read in the order of its serial column `_primacy_n`.
        """
        # Numbers are not assigned in commit order, so every pass starts from zero and exactly the
        # entries that were read are deleted.
        last_read = dict.fromkeys(self._logs, 0)
        while last_read:
            batch = Batch()
            for log in list(last_read):
                table = self._logs[log]
                rows = self._source.session.query(
                    f"SELECT _primacy_n, {self._source.outputs(identity(table))} FROM {log} AS t"
                    f" WHERE _primacy_n > {last_read.pop(log)} ORDER BY 1 LIMIT {BATCH_ROWS}",
                    (),
                )
                if rows:
                    batch.identities[table.name] = [row[1:] for row in rows]
                    numbers = ", ".join(str(row[0]) for row in rows)
                    batch.deletions.append(f"DELETE FROM {log} WHERE _primacy_n IN ({numbers})")
                if len(rows) == BATCH_ROWS:
                    last_read[log] = rows[-1][0]
            batch.is_last = not last_read
            yield batch

    def close(self) -> None:
        """The session belongs to the caller."""


class FeedLog:
    """Changes in the change feed of a SQLite cluster."""

    def __init__(self, url: str, tables: Mapping[str, Table]) -> None:
        self._url = url
        self._tables = tables
        self._feed: feed.ChangeFeed | None = None

    def pending(self, position: str) -> Iterator[Batch]:
        """Yield the changes after `position`. If that is empty, the feed starts at the present."""
        # A feed that an earlier pass left unfinished would stop at that pass's end.
        if self._feed is not None and self._feed.position != position:
            self.close()
        # The feed is kept for the next pass only if this one reaches its end.
        reader = self._feed or feed.changes(self._url, position or "now", tables=self._tables)
        self._feed = None
        count = BATCH_ROWS
        try:
            while count == BATCH_ROWS:
                batch = Batch()
                count = 0
                while count < BATCH_ROWS and (change := next(reader, None)):
                    self._add(batch, change)
                    count += 1
                batch.position = reader.position
                batch.is_last = count < BATCH_ROWS
                yield batch
            self._feed = reader
        except (feed.PositionPurged, feed.PositionLost) as error:
            raise Rejected(error.what, hint="Start the move again.") from error
        finally:
            if self._feed is None:
                reader.close()

    def _add(self, batch: Batch, change: feed.Change) -> None:
        if change.table is None:
            raise Rejected(
                "the source logged a schema change or a statement without its rows",
                hint='A move needs sqlite.logging = "row" and no virtual tables or columns.',
            )
        columns = identity(self._tables[change.table])
        images = filter(None, (change.old, change.new))
        batch.identities[change.table] += {tuple(row[c.name] for c in columns) for row in images}

    def close(self) -> None:
        if self._feed is not None:
            self._feed.close()
            self._feed = None
