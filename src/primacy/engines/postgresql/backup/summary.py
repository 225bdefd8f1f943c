"""Describes the transactions in archived WAL, which contains no SQL text."""

import struct
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from primacy.engines.archiving import BaseInfo, LoggedTransaction
from primacy.engines.postgresql.backup import records
from primacy.engines.postgresql.backup.chunks import WalChunk
from primacy.engines.postgresql.backup.names import FIRST_USER_OID, Names, Relation
from primacy.engines.postgresql.backup.records import Block, Record

_INSERT, _UPDATE, _DELETE = "INSERT INTO", "UPDATE", "DELETE FROM"
_ROW_OPERATIONS = {
    (records.HEAP, 0x00): _INSERT,
    (records.HEAP, 0x10): _DELETE,
    (records.HEAP, 0x20): _UPDATE,
    (records.HEAP, 0x40): _UPDATE,
    (records.HEAP2, 0x50): _INSERT,
}
_TRUNCATE = (records.HEAP, 0x30)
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
_HAS_FLAGS, _HAS_DATABASE, _HAS_SUBTRANSACTIONS, _IS_PREPARED = 0x80, 0x01, 0x02, 0x10


@dataclass(slots=True)
class _Changes:
    """What one transaction or subtransaction has done so far."""

    start: int = 0
    statements: list[str] = field(default_factory=list)
    rows: Counter[tuple[str, int, int]] = field(default_factory=Counter)
    """Row counts by verb, database and file."""
    locked: set[tuple[int, int]] = field(default_factory=set)
    described: set[tuple[int, int]] = field(default_factory=set)
    """The relations in `statements`, by database and OID."""
    drops_database: bool = False

    def add(self, verb: str, database: int, relation: Relation | None) -> None:
        if relation is None:
            self.statements.append(f"{verb} TABLE or other relation of unknown name")
        elif relation.kind in _KINDS and not relation.name.startswith(("pg_toast", "pg_temp")):
            self.described.add((database, relation.oid))
            kind = "" if verb == "TRUNCATE" else f" {_KINDS[relation.kind]}"
            self.statements.append(f"{verb}{kind} {relation.name}")


class Summariser:
    """Follows consecutive chunks of WAL."""

    def __init__(self, info: BaseInfo) -> None:
        self._version = int(info.details["version"])
        self._names = Names(info.details["catalog"], self._version)
        self._open: defaultdict[int, _Changes] = defaultdict(_Changes)

    def transactions(self, chunk: WalChunk) -> Iterator[LoggedTransaction]:
        history, endings = chunk.history, (*records.COMMITS, *records.ABORTS)
        for record in chunk.records():
            if record.manager == records.TRANSACTION and record.operation in endings:
                parts = [self._open.pop(xid) for xid in self._xids(record) if xid in self._open]
                time_s = record.commit_time_s
                if time_s is not None and (statements := self._describe(parts)):
                    # DROP DATABASE deletes the files before it commits.
                    before = parts[0].start if parts[0].drops_database else record.start
                    yield LoggedTransaction(history.position(before), time_s, statements)
            elif record.xid:
                self._follow(record, self._open[record.xid])

    def _follow(self, record: Record, changes: _Changes) -> None:
        names, operation = self._names, (record.manager, record.operation)
        changes.start = changes.start or record.start
        if verb := _ROW_OPERATIONS.get(operation):
            blocks, main = record.decode()
            is_batch = record.manager == records.HEAP2
            count = struct.unpack_from("=2xH", main)[0] if is_batch else 1
            if not names.is_heartbeat(blocks[0].database, blocks[0].file):
                changes.rows[verb, blocks[0].database, blocks[0].file] += count
            if names.is_pg_database(blocks[0]) and verb == _INSERT:
                names.write(blocks[0], struct.unpack_from("=H", main)[0])
            if names.is_pg_class(blocks[0]) and not is_batch:
                self._follow_pg_class(verb, blocks, main, changes)
        elif operation == _TRUNCATE:
            main = record.decode()[1]
            database, count = struct.unpack_from("=II", main)
            for oid in struct.unpack_from(f"=12x{count}I", main):
                changes.add("TRUNCATE", database, names.by_oid.get((database, oid)))
        elif operation == _EXCLUSIVE_LOCK:
            changes.locked.update(struct.iter_unpack("=4xII", record.decode()[1][4:]))
        elif operation == _DROP_DATABASE:
            (oid,) = struct.unpack_from("=I", record.decode()[1])
            changes.statements.append(f"DROP DATABASE {names.databases.get(oid, f'(OID {oid})')}")
            changes.drops_database = True

    def _follow_pg_class(
        self, verb: str, blocks: list[Block], main: bytes, changes: _Changes
    ) -> None:
        names, block = self._names, blocks[0]
        if verb == _INSERT:
            (item,) = struct.unpack_from("=H", main)
            names.write(block, item)
            changes.add("CREATE", block.database, names.row(block, item))
        elif verb == _UPDATE:
            old, flags, item = struct.unpack_from("=4xHxB4xH", main)
            names.write(block, item, names.row(blocks[-1], old), flags)
        else:
            (item,) = struct.unpack_from("=4xH", main)
            names.read_image(block, item)
            changes.add("DROP", block.database, names.row(block, item))

    def _describe(self, parts: list[_Changes]) -> tuple[str, ...]:
        names, whole = self._names, _Changes()
        for part in parts:
            whole.statements += part.statements
            whole.rows.update(part.rows)
            whole.locked |= part.locked
            whole.described |= part.described
        whole.statements.sort(key=lambda each: each.split()[1] in ("INDEX", "SEQUENCE"))
        if any(file < FIRST_USER_OID for _, _, file in whole.rows):
            for key in sorted(whole.locked - whole.described):
                if (relation := names.by_oid.get(key)) and relation.kind in "rp":
                    whole.add("ALTER", key[0], relation)
            whole.statements = whole.statements or ["(changes to the system catalogs)"]
        for (verb, database, file), count in whole.rows.items():
            relation = names.by_file.get((database, file))
            name = relation.name if relation else f"(file {database}/{file})"
            if file >= FIRST_USER_OID and not name.startswith("pg_toast"):
                whole.statements.append(f"{verb} {name} ({count} row{'s' * (count != 1)})")
        return tuple(whole.statements)

    def _xids(self, record: Record) -> list[int]:
        """Return the transaction that a commit or abort record ends, and its subtransactions."""
        main, xids = record.decode()[1], [record.xid]
        flags = struct.unpack_from("=8xI", main)[0] if record.info & _HAS_FLAGS else 0
        at = 20 if flags & _HAS_DATABASE else 12
        # Subtransactions, dropped files, dropped statistics and cache invalidations follow.
        sizes = {
            _HAS_SUBTRANSACTIONS: 4,
            0x04: 12,
            0x100: 16 if self._version >= 18 else 12,
            0x08: 16,
        }
        for flag, size in sizes.items():
            if flags & flag:
                (count,) = struct.unpack_from("=I", main, at)
                if flag == _HAS_SUBTRANSACTIONS:
                    xids += struct.unpack_from(f"={count}I", main, at + 4)
                at += 4 + count * size
        if flags & _IS_PREPARED:
            (xids[0],) = struct.unpack_from("=I", main, at)
        return xids
