"""Decides whether a crashed primary may truncate its binary log. All functions block.

The server cuts its log at the first of the last commits that InnoDB has only prepared, and rolls
those back. It cannot undo anything else, such as a schema change. It refuses to start if such a
statement follows in the same file, but in a later file it cuts the statement and keeps its effect.

Only InnoDB knows where the cut will be. So a log that ends with such a statement is never
truncated, and in any other log the agent notes a transaction that the cut must not reach.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby, islice
from pathlib import Path

import msgspec

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.files import binary_logs, log_number
from primacy.engines.mariadb.binlog.transactions import Place, Transaction, transactions

GROUPS_MAX = 16
"""How many groups of commits are examined. Two can wait, and one or two more can be unsynced."""


class CutLimit(msgspec.Struct, frozen=True):
    """A transaction that must remain in the log, or else the data no longer matches the log."""

    gtid: str
    file: str
    offset: int

    def is_crossed(self, data: Path) -> bool:
        """A new file can take the name of one that was cut, and an old one can have expired."""
        path, files = data / self.file, binary_logs(data)
        if files and log_number(path) < log_number(files[0]):
            return False
        found = next(transactions([path], start=Place(path, self.offset)), None)
        return found is None or str(found.gtid) != self.gtid


@dataclass(frozen=True, slots=True)
class Truncation:
    is_allowed: bool
    limit: CutLimit | None = None


def plan_truncation(data: Path) -> Truncation:
    groups = list(islice(_groups_newest_first(data), GROUPS_MAX))
    for group in groups:
        if lasting := [each for each in group if not _can_be_rolled_back(each)]:
            if group is groups[0]:
                return Truncation(is_allowed=False)
            return Truncation(is_allowed=True, limit=_limit_at(lasting[-1]))
    is_whole_log = len(groups) < GROUPS_MAX
    return Truncation(is_allowed=True, limit=None if is_whole_log else _limit_at(groups[-1][0]))


def _groups_newest_first(data: Path) -> Iterator[list[Transaction]]:
    for path in reversed(binary_logs(data)):
        complete = (each for each in transactions([path]) if each.is_complete)
        groups = (list(group) for _, group in groupby(complete, key=lambda each: each.group))
        yield from reversed(deque(groups, maxlen=GROUPS_MAX))


def _can_be_rolled_back(transaction: Transaction) -> bool:
    """Only what InnoDB commits in two phases has an XID. A sequence or `XA PREPARE` has none."""
    kind = transaction.flags & (events.TRANSACTIONAL | events.DDL)
    return transaction.xid != 0 and kind == events.TRANSACTIONAL


def _limit_at(transaction: Transaction) -> CutLimit:
    path, offset = transaction.place
    return CutLimit(str(transaction.gtid), path.name, offset)
