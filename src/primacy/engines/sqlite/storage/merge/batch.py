"""Applies a batch of messages in causal order, each once, together with their positions.

A *message* has operations from one *origin*, which is a site's unbroken history of writes, and a
*stamp*, its logical time. A site's *positions* are the latest stamp that it has from each origin.
`Message.seen` has its writer's positions, and so shows which writes were concurrent with it.

1. A message that the positions cover is a duplicate, and is skipped.
2. The link stops if the writer had seen something that this site lacks, if it has forgotten its own
   earlier messages, or if its clock is too far ahead.
3. Otherwise the operations are merged, and the message is logged again for further sites.

The rows and the positions change in one transaction, so a crash or a failover can neither lose a
message nor apply it twice.

A row is *withheld* if a constraint keeps it out of its table after a merge, which `Visibility`
decides. An *orphan* is a row that a merge has left without the parent of its foreign key. A
*question* asks the application's callback to settle a conflict.
"""

from collections.abc import Mapping
from itertools import chain, count

import apsw
import msgspec

from primacy.engines.sqlite.storage import enforcement
from primacy.engines.sqlite.storage.images import Published
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.definitions import key_columns
from primacy.engines.sqlite.storage.merge.messages import (
    Apply,
    DeleteRow,
    InsertRow,
    Join,
    MergeStopped,
    Message,
    PinRow,
    Reply,
    RowOperation,
    UpdateRow,
)
from primacy.engines.sqlite.storage.merge.metadata import ORIGINS, Metadata
from primacy.engines.sqlite.storage.merge.remote_rows import RemoteRows
from primacy.engines.sqlite.storage.merge.renames import COPY_AGAIN
from primacy.engines.sqlite.storage.merge.schema_changes import SchemaChanges
from primacy.engines.sqlite.storage.merge.stamps import has_seen, origin_of, seconds_of
from primacy.engines.sqlite.storage.merge.visibility import Visibility
from primacy.engines.sqlite.storage.schema import ENFORCED

_ROW_OPERATIONS = (InsertRow, UpdateRow, DeleteRow, PinRow)
_decode = msgspec.msgpack.Decoder(Message).decode


class Batch:
    """One `Apply` request. The caller rolls it back after an error or a reply with questions."""

    def __init__(
        self, metadata: Metadata, schema: SchemaChanges, visibility: Visibility, request: Apply
    ) -> None:
        self._metadata = metadata
        self._schema = schema
        self._request = request
        self._rows = RemoteRows(metadata, visibility, request.answers)
        self._visibility = visibility
        self._now_s = metadata.wall_s()
        self._concurrent: list[RowOperation] = []
        """The operations since the last `_settle` whose writers had not seen all that is here."""

    def apply(self) -> Reply:
        """Merge the new messages, and store the positions and the cursor in the peer's feed.

        The reply has the number of new messages, and any questions.
        """
        metadata = self._metadata
        request = self._request
        applied = Published([], [])
        messages = list(map(_decode, request.messages))
        kinds = {type(operation) for each in messages for operation in each.operations}
        keeps_schema = kinds.issubset(_ROW_OPERATIONS)
        # The rows have passed triggers and constraints at their own site. A schema change may add
        # any kind of these, so then all kinds are turned off, and not only those now in use.
        enforced = metadata.recording.schema.enforced if keeps_schema else ENFORCED
        with enforcement.suspended(metadata.connection, enforced):
            for message, data in zip(messages, request.messages, strict=True):
                if not has_seen(metadata.positions, message.stamp):
                    self._merge(message)
                    applied.stamps.append(message.stamp)
                    applied.messages.append(data)
            self._settle()
        if applied.stamps:
            advance_positions = f"UPDATE {ORIGINS} SET stamp = ?2 WHERE origin = ?1 AND stamp < ?2"
            metadata.connection.executemany(advance_positions, metadata.positions.items())
            # This logs the messages again, for further sites.
            metadata.recording.capture.add(applied)
            if metadata.recording.schema.has_counters:
                metadata.recording.note_counters()
        if request.cursor is not None:
            # The cursor is the link's name and its progress.
            metadata.put_setting("cursor", request.cursor[0], "", request.cursor[1], 0)
        return Reply(len(applied.stamps), self._rows.questions)

    def _merge(self, message: Message) -> None:
        metadata = self._metadata
        origin = origin_of(message.stamp)
        is_concurrent = message.seen != metadata.positions
        if is_concurrent:
            self._check_order(message)
        if (ahead_s := seconds_of(message.stamp) - self._now_s) > self._request.max_skew_s:
            raise MergeStopped(
                "skew",
                f"a change from {self._describe_origin(origin)} is {ahead_s:.0f} s ahead of this "
                f"site's clock, and the limit for clock skew is {self._request.max_skew_s:g} s",
                hint="The link resumes as soon as the clocks of the two sites agree. Correct the "
                "one that is wrong, or raise conflicts.max_clock_skew_s.",
            )
        # From here on, the message's operations count as having seen each other.
        metadata.positions[origin] = message.seen[origin] = message.stamp
        try:
            for operation in message.operations:
                if isinstance(operation, _ROW_OPERATIONS):
                    if self._merge_row(operation, message) and is_concurrent:
                        self._concurrent.append(operation)
                elif isinstance(operation, Join):
                    metadata.add_origin(origin, operation.site)
                else:  # It is a schema change.
                    if self._concurrent or self._visibility.due:
                        self._settle()
                    self._schema.merge(operation, message)
        except (apsw.SQLError, apsw.ConstraintError, apsw.TooBigError) as error:
            raise MergeStopped(
                "schema",
                f"a change from {self._describe_origin(origin)} cannot be stored: {error}",
                hint="Change the object that is in the way at this site. All sites must run the "
                "same release, with the same SQL functions.",
            ) from error

    def _settle(self) -> None:
        """Decide which rows are withheld for breaking a constraint, and record any orphans.

        Call it before the schema changes, while the operations still fit their tables.
        """
        self._rows.orphans.record(self._concurrent, self._visibility.settle())
        self._concurrent.clear()

    def _check_order(self, message: Message) -> None:
        """Raise `MergeStopped` unless the message can follow what has been merged.

        It cannot if its site has lost changes that it had sent, or if it depends on changes that
        have not arrived here.
        """
        positions = self._metadata.positions
        origin = origin_of(message.stamp)
        if message.seen.get(origin, 0) < positions.get(origin, 0):
            raise MergeStopped(
                "fork",
                f"{self._describe_origin(origin)} has lost changes that it had sent, "
                f"or two sites use origin {origin}",
                hint=COPY_AGAIN,
            )
        for seen_origin, stamp in message.seen.items():
            if stamp > positions.get(seen_origin, 0):
                raise MergeStopped(
                    "gap",
                    f"earlier changes from {self._describe_origin(seen_origin)} are missing",
                    hint="If no site's log has them any more, start this site from a new copy.",
                )

    def _describe_origin(self, origin: int) -> str:
        site = self._metadata.sites.get(origin)
        return f"origin {origin}" if site is None else f"site {site}"

    def _merge_row(self, operation: RowOperation, message: Message) -> bool:
        """Merge a row operation under this site's names. Returns False if its table was dropped."""
        table = self._schema.renames.table_of(operation.table, message)
        if table is None:
            if not isinstance(operation, PinRow):
                drop = self._schema.renames.unseen(None, operation.table, message)[-1]
                self._schema.check_drop(operation.table, drop=drop.stamps[0], write=message.stamp)
                # Any key columns beyond those of the dropped definition are named 1, 2 and so on.
                names = chain(key_columns(drop.definition), map(str, count(1)))
                key = dict(zip(names, operation.key, strict=False))
                lost = {} if isinstance(operation, DeleteRow) else operation.values
                what = "delete" if isinstance(operation, DeleteRow) else "write"
                reason = f"the {what} was discarded because its table was dropped or rebuilt"
                self._metadata.keep_loss(operation.table, key, lost, message.stamp, reason)
            return False
        operation.table = table.name
        if self._metadata.renames and isinstance(operation, InsertRow | UpdateRow):
            self._rename_columns(table, operation, message)
        self._rows.merge(table, operation, message)
        return True

    def _rename_columns(
        self, table: LinkedTable, row: InsertRow | UpdateRow, message: Message
    ) -> None:
        """Give a row's columns their present names, and record dropped ones' values as lost."""
        names = {
            each: self._schema.renames.current_name(table.name, each, message)
            for each in row.values
        }
        if lost := {old: row.values[old] for old, new in names.items() if new is None}:
            key = table.named_key(row.key)
            reason = "the column was dropped"
            self._metadata.keep_loss(table.table.name, key, lost, message.stamp, reason)
        row.values = _renamed(row.values, names)
        if isinstance(row, InsertRow):
            row.rules = _renamed(row.rules, names)
        else:
            row.edits = _renamed(row.edits, names)


def _renamed[T](items: dict[str, T], names: Mapping[str, str | None]) -> dict[str, T]:
    """Replace each key by its entry in `names`, and leave out those whose entry is None."""
    return {new: item for old, item in items.items() if (new := names[old]) is not None}
