"""Describes the transactions in archived WAL, which contains no SQL text.

`primacy backup find` uses this to locate a mistake, so that a restore can stop just before it.

1. Each record is added to the `_Changes` of its transaction. Row changes are counted by file. An
   insert into `pg_class` stands for CREATE, and a delete for DROP. `Names` follows those rows, to
   know which table a file belongs to.
2. At the commit, the changes of the transaction and its subtransactions become lines such as
   `DELETE FROM orders (3 rows)`. A table that was locked exclusively while a catalog changed is
   taken to be altered.
3. The reported position is normally that before the commit. It is earlier for statements that take
   effect without it, such as DROP DATABASE (`early_effects.py`).

The numbers and `struct` formats are those of PostgreSQL's WAL records and system catalogs.

A record's `manager` is its resource manager, and `decode()` returns its block references and its
*main* data. A `file` is a relation's file number, and an `item` is the offset number of a row in
its page. `parts` are the changes of a transaction and of its subtransactions.
"""

import math
import struct
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from primacy.engines.archiving import BaseInfo, LoggedTransaction
from primacy.engines.postgresql.backup import records
from primacy.engines.postgresql.backup.chunks import WalChunk
from primacy.engines.postgresql.backup.early_effects import PG_INDEX, PG_INHERITS, EarlyEffects
from primacy.engines.postgresql.backup.names import FIRST_USER_OID, Names, Relation
from primacy.engines.postgresql.backup.records import Block, Record
from primacy.model import Position

_INSERT = "INSERT INTO"
_UPDATE = "UPDATE"
_DELETE = "DELETE FROM"
# By resource manager and operation. Heap's 0x40 is a HOT update, and Heap2's 0x50 inserts a batch.
_ROW_OPERATIONS = {
    (records.HEAP, 0x00): _INSERT,
    (records.HEAP, 0x10): _DELETE,
    (records.HEAP, 0x20): _UPDATE,
    (records.HEAP, 0x40): _UPDATE,
    (records.HEAP2, 0x50): _INSERT,
}
_TRUNCATE = (records.HEAP, 0x30)
_IN_PLACE = (records.HEAP, 0x70)
_PREPARE = (records.TRANSACTION, 0x10)
_EXCLUSIVE_LOCK = (records.STANDBY, 0x00)
_DROP_DATABASE = (records.DATABASE, 0x20)
_KINDS = {
    "r": "TABLE",
    "p": "TABLE",
    "v": "VIEW",
    "m": "MATERIALIZED VIEW",
    "i": "INDEX",
    "S": "SEQUENCE",
}
_ALWAYS_NAMED = {
    **dict.fromkeys((1260, 1261), "roles"),
    **dict.fromkeys((2613, 2995), "large objects"),
    1255: "functions",
    2615: "schemas",
    3079: "extensions",
}
"""What the system catalogs hold, by their initial file numbers."""
# These catalogs are named only if nothing else describes the transaction.
_NAMED_IF_ALONE = {
    1262: "databases",
    1247: "types",
    1259: "the definitions or privileges of tables",
    2609: "comments",
    2620: "triggers",
    2964: "the settings of roles or databases",
    3256: "policies",
}
_PLANNER_STATISTICS = (2619, 2840, 3429, 3430)
"""`pg_statistic`, `pg_statistic_ext_data` and their TOAST tables. Autovacuum writes to them by
itself, so their changes are not reported as writes."""
_PREPARED_AT_OFFSET = 16
# A flag of a commit or abort record, and then the flags in its main data.
_HAS_FLAGS = 0x80
_HAS_DATABASE = 0x01
_HAS_SUBTRANSACTIONS = 0x02
_IS_PREPARED = 0x10
_HAS_INVALIDATIONS = 0x08
# A cache invalidation: its kind, the database and the relation. Kind -2 concerns a relation.
_INVALIDATION = struct.Struct("=b3xII4x")
_RELATION_CACHE = -2


@dataclass(slots=True)
class _Changes:
    """What one transaction or subtransaction has done so far."""

    start: int = 0
    """The LSN of its first record, or 0 before that."""
    statements: list[str] = field(default_factory=list)
    rows: Counter[tuple[str, int, int]] = field(default_factory=Counter)
    """Row counts by verb, database and file."""
    locked: set[tuple[int, int]] = field(default_factory=set)
    """The relations that it has locked exclusively, by database and OID."""
    described: set[tuple[int, int]] = field(default_factory=set)
    """The relations in `statements`, by database and OID."""
    first_effect: float = math.inf
    """The LSN of the first record that has an effect even without the commit."""
    dropped_indexes: set[tuple[int, int]] = field(default_factory=set)
    sequences: set[tuple[int, int]] = field(default_factory=set)
    """By database and file."""

    def add(self, verb: str, database: int, relation: Relation | None) -> None:
        """Add a line such as `DROP TABLE orders`, unless the relation is internal or temporary."""
        if relation is None:
            self.statements.append(f"{verb} TABLE or other relation of unknown name")
        elif relation.kind in _KINDS and not relation.name.startswith(("pg_toast", "pg_temp")):
            self.described.add((database, relation.oid))
            if (verb, relation.kind) == ("DROP", "i"):
                self.dropped_indexes.add((database, relation.oid))
            kind = "" if verb == "TRUNCATE" else f" {_KINDS[relation.kind]}"
            self.statements.append(f"{verb}{kind} {relation.name}")


def _changes_to(files: set[int], subjects: dict[int, str]) -> list[str]:
    found = dict.fromkeys(subject for file, subject in subjects.items() if file in files)
    return [f"(changes to {subject})" for subject in found]


class Summariser:
    """Follows consecutive chunks of WAL."""

    def __init__(self, info: BaseInfo) -> None:
        self._version = int(info.details["version"])
        encodings = info.details.get("encodings", "{}")
        self._names = Names(info.details["catalog"], self._version, encodings)
        self._early = EarlyEffects()
        self._open: defaultdict[int, _Changes] = defaultdict(_Changes)
        self._prepared: dict[int, tuple[Position, float]] = {}
        """By transaction ID, the position and time of each PREPARE that is not decided yet."""

    def transactions(self, chunk: WalChunk) -> Iterator[LoggedTransaction]:
        """Yield the transactions that commit in this chunk and have something to report."""
        history = chunk.history
        endings = (*records.COMMITS, *records.ABORTS)
        for record in chunk.records():
            if record.manager == records.TRANSACTION and record.operation in endings:
                xids, invalidated = self._ending(record)
                parts = [self._open.pop(xid) for xid in xids if xid in self._open]
                self._prepared.pop(xids[0], None)
                time_s = record.commit_time_s
                if time_s is not None and (statements := self._describe(parts)):
                    before = self._first_effect(parts, invalidated, record.start)
                    yield LoggedTransaction(history.position(before), time_s, statements)
            elif (record.manager, record.operation) == _IN_PLACE:
                blocks, main = record.decode()
                if self._names.is_pg_database(blocks[0]):
                    (item,) = struct.unpack_from("=H", main)
                    self._early.updated_in_place(blocks[0], item, record.start)
            elif record.xid:
                self._follow(record, self._open[record.xid])
                if (record.manager, record.operation) == _PREPARE:
                    time_s = record.time_at(_PREPARED_AT_OFFSET)
                    self._prepared[record.xid] = history.position(record.start), time_s

    def undecided(self) -> Iterator[LoggedTransaction]:
        """The transactions that are prepared at the end of the chunks so far."""
        for xid, (before, time_s) in self._prepared.items():
            statements = (*self._describe([self._open[xid]]), "PREPARE TRANSACTION")
            yield LoggedTransaction(before, time_s, statements, is_prepared=True)

    def _first_effect(
        self, parts: list[_Changes], invalidated: set[tuple[int, int]], commit: int
    ) -> int:
        """Return the LSN at which a restore must stop to have no effect of this transaction.

        DROP INDEX CONCURRENTLY and DETACH PARTITION CONCURRENTLY take several transactions, so what
        may be their first one is remembered here.
        """
        early = self._early
        lsn = int(min(commit, *(each.first_effect for each in parts)))
        changed = {(verb, file) for part in parts for verb, _, file in part.rows}
        locked = {each for part in parts for each in part.locked}
        if changed == {(_UPDATE, PG_INDEX)}:
            early.index_updated(invalidated, lsn)
        elif (_UPDATE, PG_INHERITS) in changed:
            early.detach_started(invalidated, lsn)
        elif (_DELETE, PG_INHERITS) in changed:
            lsn = early.detach_finished(invalidated, lsn)
        if len(locked) == 1:  # Any other way to drop an index also locks its table.
            for index in locked.intersection(*(each.dropped_indexes for each in parts)):
                lsn = early.index_dropped_concurrently(index, lsn)
        return lsn

    def _follow(self, record: Record, changes: _Changes) -> None:
        """Add one record to the changes of its transaction."""
        names = self._names
        operation = (record.manager, record.operation)
        changes.start = changes.start or record.start
        if verb := _ROW_OPERATIONS.get(operation):
            self._follow_row(verb, record, changes)
        elif operation == _PREPARE:  # A restore after this point would keep its locks.
            changes.first_effect = record.start
        elif operation == _TRUNCATE:
            main = record.decode()[1]
            database, count = struct.unpack_from("=II", main)
            for oid in struct.unpack_from(f"=12x{count}I", main):
                changes.add("TRUNCATE", database, names.by_oid.get((database, oid)))
        elif record.manager == records.SEQUENCE:
            changes.sequences.update((each.database, each.file) for each in record.decode()[0])
        elif operation == _EXCLUSIVE_LOCK:
            changes.locked.update(struct.iter_unpack("=4xII", record.decode()[1][4:]))
        elif operation == _DROP_DATABASE:
            (oid,) = struct.unpack_from("=I", record.decode()[1])
            changes.statements.append(f"DROP DATABASE {names.databases.get(oid, f'(OID {oid})')}")
            changes.first_effect = min(changes.first_effect, changes.start)

    def _follow_row(self, verb: str, record: Record, changes: _Changes) -> None:
        """Count a change of rows, and follow it if it is in pg_class or pg_database."""
        names, (blocks, main) = self._names, record.decode()
        block = blocks[0]
        is_batch = record.manager == records.HEAP2
        count = struct.unpack_from("=2xH", main)[0] if is_batch else 1
        is_statistics = block.file in _PLANNER_STATISTICS
        if not is_statistics and not names.is_heartbeat(block.database, block.file):
            changes.rows[verb, block.database, block.file] += count
        if names.is_pg_database(block) and verb == _INSERT:
            names.write(block, struct.unpack_from("=H", main)[0])
        if names.is_pg_database(block) and verb == _DELETE:
            (item,) = struct.unpack_from("=4xH", main)
            changes.first_effect = self._early.database_deleted(block, item, record.start)
        if names.is_pg_class(block) and not is_batch:
            self._follow_pg_class(verb, blocks, main, changes)

    def _follow_pg_class(
        self, verb: str, blocks: list[Block], main: bytes, changes: _Changes
    ) -> None:
        """Keep the names up to date, and note an insert as CREATE and a delete as DROP."""
        names = self._names
        block = blocks[0]
        if verb == _INSERT:
            (item,) = struct.unpack_from("=H", main)
            names.write(block, item)
            changes.add("CREATE", block.database, names.row(block, item))
        elif verb == _UPDATE:
            # `old` and `item` locate the old and the new version. The last block has the old one.
            old, flags, item = struct.unpack_from("=4xHxB4xH", main)
            names.write(block, item, names.row(blocks[-1], old), flags)
        else:
            (item,) = struct.unpack_from("=4xH", main)
            names.read_image(block, item)
            changes.add("DROP", block.database, names.row(block, item))

    def _describe(self, parts: list[_Changes]) -> tuple[str, ...]:
        """Return the lines for a transaction, given its own changes and its subtransactions'."""
        names = self._names
        whole = _Changes()
        for part in parts:
            whole.statements += part.statements
            whole.rows.update(part.rows)
            whole.locked |= part.locked
            whole.described |= part.described
            whole.sequences |= part.sequences
        # Put indexes and sequences last, after the table that they belong to.
        whole.statements.sort(key=lambda each: each.split()[1] in ("INDEX", "SEQUENCE"))
        # Files with numbers below `FIRST_USER_OID` are taken for system catalogs.
        if catalogs := {file for _, _, file in whole.rows if file < FIRST_USER_OID}:
            for key in sorted(whole.locked - whole.described):
                if (relation := names.by_oid.get(key)) and relation.kind in "rp":
                    whole.add("ALTER", key[0], relation)
            whole.statements += _changes_to(catalogs, _ALWAYS_NAMED)
            others = _changes_to(catalogs, _NAMED_IF_ALONE)[:1]
            whole.statements = whole.statements or others or ["(changes to the system catalogs)"]
        for (verb, database, file), count in whole.rows.items():
            name = self._name(database, file)
            if file >= FIRST_USER_OID and not name.startswith("pg_toast"):
                whole.statements.append(f"{verb} {name} ({count} row{'s' if count != 1 else ''})")
        sequences = (f"(changes to sequence {self._name(*e)})" for e in sorted(whole.sequences))
        return tuple(whole.statements or sequences)

    def _name(self, database: int, file: int) -> str:
        relation = self._names.by_file.get((database, file))
        return relation.name if relation else f"(file {database}/{file})"

    def _ending(self, record: Record) -> tuple[list[int], set[tuple[int, int]]]:
        """Return the transaction and subtransactions that a commit or abort record ends, and the
        relations whose definitions they changed."""
        main = record.decode()[1]
        xids = [record.xid]
        relations = set()
        flags = struct.unpack_from("=8xI", main)[0] if record.info & _HAS_FLAGS else 0
        # The time and the flags take 12 bytes, and the database and tablespace 8 more.
        at = 20 if flags & _HAS_DATABASE else 12
        # Subtransactions, dropped files, dropped statistics and cache invalidations follow.
        sizes = {
            _HAS_SUBTRANSACTIONS: 4,
            0x04: 12,
            0x100: 16 if self._version >= 18 else 12,
            _HAS_INVALIDATIONS: _INVALIDATION.size,
        }
        for flag, size in sizes.items():
            if flags & flag:
                (count,) = struct.unpack_from("=I", main, at)
                if flag == _HAS_SUBTRANSACTIONS:
                    xids += struct.unpack_from(f"={count}I", main, at + 4)
                if flag == _HAS_INVALIDATIONS:
                    messages = _INVALIDATION.iter_unpack(main[at + 4 : at + 4 + count * size])
                    relations = {(db, oid) for kind, db, oid in messages if kind == _RELATION_CACHE}
                at += 4 + count * size
        if flags & _IS_PREPARED:
            (xids[0],) = struct.unpack_from("=I", main, at)
        return xids, relations
