"""Decides whether a crash has left a primary's data out of step with its own log. No I/O.

MariaDB's recovery does not cover the statements below. Each has a gap between its effect and its
log entry, which on a primary lasts for as long as commits wait for a replica. After a crash in that
gap, the node has other data than its replicas at the same position.

The data after the recovery is compared with a `Catalog` that is known to have been in the log, and
with the `LogTail` that was logged since. A *doubt* is any sign that data and log may differ.

These statements take effect before they are logged:

- `TRUNCATE`. There is a doubt if a table with a new InnoDB ID is empty, and the log does not show
  why.
- A change of partitions. There is a doubt if their names or IDs have changed.
- A change of a database or an event. There is a doubt if the databases and their collations are not
  evidently those that the log leads to, or if any event has changed.

These are logged before they are durable. There is a doubt if one is in the last two groups of
commits, and the catalog's checksum does not show that it took effect:

- A change of accounts or routines, which Aria rolls back.
- `ALTER SEQUENCE`, which InnoDB syncs only with the next commit, or after a second. The checksum
  does not cover sequences.

Any doubt marks the copy as damaged, so a crash just after a complete statement can cost a needless
clone. A linked site has no other copy, so it logs a `TRUNCATE` that is certain, and otherwise stops
its links (`sites/recovery.py`).
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import chain, pairwise
from typing import NamedTuple

import msgspec

from primacy.engines.mariadb.binlog.transactions import Transaction
from primacy.replication.suspicion import CRASHED
from primacy.sqlwire.lexer import Token
from primacy.sqlwire.table_names import TableName, leading_name

WAITING_GROUPS_MAX = 2
"""At most one group of commits is logged behind the one that waits for its acknowledgement."""


class Kind(Enum):
    """What a statement changes."""

    ATOMIC = auto()
    """Anything that the server's own recovery keeps in step with the log."""
    TRUNCATION = auto()
    PARTITIONS = auto()
    DATABASE_OR_EVENT = auto()
    ACCOUNT_OR_ROUTINE = auto()
    """This includes `ALTER SEQUENCE`, which is likewise logged before it is durable."""


_WORDS = {
    Kind.ATOMIC: "SELECT INSERT UPDATE DELETE LOAD SHOW CALL INDEX VIEW TRIGGER SEQUENCE",
    Kind.TRUNCATION: "TRUNCATE",
    Kind.DATABASE_OR_EVENT: "DATABASE SCHEMA EVENT",
    Kind.ACCOUNT_OR_ROUTINE: "GRANT REVOKE USER ROLE PASSWORD PROCEDURE FUNCTION PACKAGE",
}
_KINDS = {word: kind for kind, words in _WORDS.items() for word in words.split()}
_PARTITION_WORDS = frozenset({"PARTITION", "PARTITIONING"})


def kind_of(code: Iterable[Token]) -> Kind | None:
    """The first word that names an action or an object decides. Return None if there is none."""
    words = (each.keyword for each in code)
    for previous, word in pairwise(chain([""], words)):
        if (previous, word) == ("ALTER", "SEQUENCE"):
            return Kind.ACCOUNT_OR_ROUTINE
        if word == "TABLE":
            return Kind.ATOMIC if _PARTITION_WORDS.isdisjoint(words) else Kind.PARTITIONS
        if word in _KINDS:
            return _KINDS[word]
    return None


class Catalog(msgspec.Struct, frozen=True):
    """What the statements that are not atomic can change."""

    last_table_id: int
    """InnoDB gives a truncated table a new ID."""
    partitions: str
    objects: str
    """These two are checksums. The objects are databases, events, accounts and routines."""
    events: str = ""
    """A checksum that includes their schedules."""
    databases: dict[str, str] = {}
    """The collation of each. Releases up to 0.6.0 recorded neither this nor `events`."""
    default_collation: str = ""


class Doubt(NamedTuple):
    finding: str
    table: TableName | None = None
    """A table that is empty and has a new ID."""
    is_truncated: bool = False
    """Nothing but a `TRUNCATE` can have given it that ID."""

    @classmethod
    def about(cls, change: str, table: TableName | None = None) -> Doubt:
        what = f"{CRASHED} during or just after {change}, so the data may differ from the log"
        return cls(what, table)


@dataclass
class LogTail:
    """What was logged since a `Catalog` was read."""

    empty_tables: set[TableName] = field(default_factory=set)
    """The tables that have had no rows since they were created or truncated."""
    named: set[str] = field(default_factory=set)
    """The objects that its statements name, in lower case. An unreadable name is empty."""
    # The number of statements about databases, events, accounts, routines or sequences.
    object_changes: int = 0
    may_be_waiting: bool = False
    """Whether a change of accounts or routines is so near the end that it may have been waiting."""
    has_event_change: bool = False
    database_changes: list[tuple[str, list[Token]]] = field(default_factory=list)
    """The statements about databases, each with its session's default database."""


def read_tail(log: Iterable[Transaction]) -> LogTail:
    """Summarise the transactions that were logged since the catalog was read.

    To set `may_be_waiting`, it counts the groups of commits from the last change of accounts or
    routines to the end of that run of the server.
    """
    tail = LogTail()
    # The server ID of the last such change, and the groups of commits that it has logged since.
    author, groups = 0, set[int]()
    for each in log:
        code = each.statement.head() if each.statement else []
        kind = kind_of(code)
        if each.statement is not None:
            _note_statement(tail.empty_tables, code, each.statement.schema, kind)
            changed = (it.named for it in each.statement.schema_changes())
            tail.named |= {it.name.lower() if it else "" for it in changed}
            tail.named |= {it.name.lower() for it in each.statement.removed_tables()}
        if each.statement is not None and kind is Kind.DATABASE_OR_EVENT:
            if next(it.keyword for it in code if it.keyword in _KINDS) == "EVENT":
                tail.has_event_change = True
            else:
                tail.database_changes.append((each.statement.schema, code))
        tail.empty_tables -= {it for it in tail.empty_tables if _lowered(it) in each.tables}
        tail.object_changes += kind in (Kind.DATABASE_OR_EVENT, Kind.ACCOUNT_OR_ROUTINE)
        if kind is Kind.ACCOUNT_OR_ROUTINE:
            author, groups = each.gtid.server_id, set()
        # The recovery logs under another ID.
        if each.gtid.server_id == author and len(groups) <= WAITING_GROUPS_MAX:
            groups.add(each.group)
    tail.may_be_waiting = 0 < len(groups) <= WAITING_GROUPS_MAX
    return tail


def _note_statement(
    empty: set[TableName], code: list[Token], schema: str, kind: Kind | None
) -> None:
    """Update the set of tables that the log shows to be empty."""
    words = [each.keyword for each in code]
    is_definition = words[:1] in (["CREATE"], ["ALTER"], ["DROP"], ["GRANT"], ["REVOKE"])
    if words[:1] == ["TRUNCATE"]:
        empty.add(leading_name(code[1 + (words[1] == "TABLE") :]).within(schema))
    elif kind is Kind.ACCOUNT_OR_ROUTINE:
        return
    elif not is_definition or not {"SELECT", "VALUES", "RENAME", "IMPORT"}.isdisjoint(words):
        # A statement may have inserted rows without naming their table in the log.
        empty.clear()
    elif words[:2] == ["CREATE", "TABLE"]:
        empty.add(leading_name(code[2:]).within(schema))


def _lowered(table: TableName) -> bytes:
    return f"{table.schema}.{table.name}".encode().lower()


def _logged_databases(before: Catalog, tail: LogTail) -> dict[str, str]:
    """Return the databases that the log leads to. A collation that is not evident is empty."""
    databases = dict(before.databases)
    for default, code in tail.database_changes:
        code = [each for each in code if each.text != "="]
        words = [each.keyword for each in code]
        at = next(i for i, word in enumerate(words) if word in ("DATABASE", "SCHEMA"))
        name = leading_name(code[at + 1 :]).name
        if "COLLATE" in words[:-1]:
            collation = code[words.index("COLLATE") + 1].text.strip("'`\"").lower()
        else:
            is_plain = "ALTER" not in words and {"SET", "CHARSET"}.isdisjoint(words)
            collation = before.default_collation if is_plain else ""
        if "DROP" in words:
            databases.pop(name, None)
        elif "ALTER" in words:
            databases[name if name in databases else default] = collation
        elif "EXISTS" not in words or name not in databases:
            databases[name] = collation
    return databases


def doubts(
    before: Catalog, after: Catalog, tail: LogTail, new_and_empty: Iterable[TableName]
) -> Iterator[Doubt]:
    """Name the changes on which the data and the log may disagree.

    `new_and_empty` are the tables without rows whose ID is beyond those of `before`.
    """
    if has_other_partitions := before.partitions != after.partitions:
        yield Doubt.about("a change of partitions")
    for table in new_and_empty:
        if table not in tail.empty_tables:
            is_certain = not has_other_partitions and tail.named.isdisjoint(
                ("", table.name.lower())
            )
            yield Doubt.about(f"a TRUNCATE of {table}", table)._replace(is_truncated=is_certain)
    has_changed = before.objects != after.objects
    is_unlogged = has_changed and not tail.object_changes
    # With several logged changes, a new checksum does not prove that the last one took effect.
    has_taken_effect = has_changed and tail.object_changes == 1
    if before.databases:  # A logged change may have been followed by one that is not.
        is_unlogged |= tail.has_event_change or before.events != after.events
        is_unlogged |= _logged_databases(before, tail) != after.databases
    if is_unlogged or (tail.may_be_waiting and not has_taken_effect):
        yield Doubt.about("a change of a database, an account, a routine, a sequence or an event")
