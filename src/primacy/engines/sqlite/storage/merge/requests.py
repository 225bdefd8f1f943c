"""Carries out `CALL primacy_site(?)`, by which links and commands reach a site's writer.

The parameter is one encoded request of `messages.py`. It runs like any client's write, so its
effects are logged and reach the site's replicas. The requests merge another site's changes, turn
linking on or off, set a column's merge rule, or deal with recorded conflicts.

A *withheld* row is one that a merge has kept out of its table because it breaks a constraint. The
*baseline* identifies the contents with which linking began, and an *origin* is the number under
which this site stamps its writes.

A *site* is one of several clusters that all accept writes, and a *link* carries its changes to
another. A `Reply` has a count of what was done. If it has `stopped`, with a reason, a message and a
hint, or has `questions` for the application's conflict callbacks, nothing was applied.
"""

import secrets
from contextlib import closing
from hashlib import blake2b
from typing import assert_never

import msgspec

from primacy.engines.sqlite.storage.images import Params, encode
from primacy.engines.sqlite.storage.merge import review, rules
from primacy.engines.sqlite.storage.merge.batch import Batch
from primacy.engines.sqlite.storage.merge.catalog import (
    check_objects,
    objects_of,
)
from primacy.engines.sqlite.storage.merge.checksums import table_checksums
from primacy.engines.sqlite.storage.merge.definitions import fold, normalized
from primacy.engines.sqlite.storage.merge.linked_writer import LinkedWriter
from primacy.engines.sqlite.storage.merge.messages import (
    AcceptDrops,
    Apply,
    ClearConflicts,
    Disable,
    Discard,
    Enable,
    MergeStopped,
    NotRestorable,
    Reply,
    Request,
    Restore,
    SetRule,
    not_linked,
)
from primacy.engines.sqlite.storage.merge.metadata import (
    TABLES,
    WITHHELD,
    Metadata,
)
from primacy.engines.sqlite.storage.merge.stamps import ORIGIN_MAX
from primacy.engines.sqlite.storage.schema import OWN, SITE
from primacy.errors import Rejected
from primacy.sqlwire.quoting import quoted

COMPARED_BYTES_MAX = 64 << 20
"""A larger database gets a random baseline, because reading all of it would block writes."""

_VALUES_NEEDED = {
    rules.COUNTER: ("integers", "typeof({0}) = 'integer'"),
    rules.SET: ("JSON arrays", "iif(json_valid({0}), json_type({0}) = 'array', 0)"),
}
"""What a column must hold before it gets a rule, in words and as a condition."""

_decode = msgspec.msgpack.Decoder(Request).decode


def handle(writer: LinkedWriter, params: Params) -> bytes:
    """Run the encoded request in the open transaction, and return the encoded `Reply`."""
    match params:
        case [bytes(data)]:
            try:
                request = _decode(data)
                if not writer.is_enabled and not isinstance(request, Enable | Disable):
                    raise not_linked()
                with writer.own_writes():
                    return encode(_dispatch(writer, request))
            except msgspec.DecodeError as error:
                what = f"a message between sites cannot be read: {error}"
                raise Rejected(what, hint="Run the same release at all sites.") from error
        case _:
            raise Rejected("primacy_site takes one BLOB", hint="Use `primacy link` instead.")


def _dispatch(writer: LinkedWriter, request: Request) -> Reply:
    metadata = writer.metadata
    match request:
        case Apply():
            return _apply(writer, request)
        case Enable():
            _enable(writer, request)
        case Disable():
            _disable(writer)
        case SetRule():
            rule = _checked_rule(metadata, request)
            writer.schema.record(rule, writer.publish(rule))
            _check_values(metadata, rule)
        case ClearConflicts():
            return Reply(_clear_conflicts(metadata, request.through_id))
        case AcceptDrops():
            writer.schema.accept_drops(request.positions)
        case Restore():
            return _restore(writer, request)
        case Discard():
            review.discard(writer, request.conflict)
            return Reply(1)
        case _:
            assert_never(request)
    return Reply()


def _apply(writer: LinkedWriter, request: Apply) -> Reply:
    """Merge a batch, and roll it back if it has stopped or has questions for callbacks."""
    metadata = writer.metadata
    # `recording` collects the changes for the log, and has to be rolled back with them.
    mark = metadata.recording.mark()
    metadata.execute("SAVEPOINT _primacy_m")
    try:
        reply = Batch(metadata, writer.schema, writer.visibility, request).apply()
    except MergeStopped as error:
        reply = Reply(stopped=(error.reason, error.what, error.hint))
    if reply.stopped or reply.questions:
        metadata.execute("ROLLBACK TO _primacy_m")
        metadata.recording.back_to(mark)
    metadata.execute("RELEASE _primacy_m")
    return reply


def _restore(writer: LinkedWriter, request: Restore) -> Reply:
    try:
        return Reply(review.restore(writer, request.conflict, request.values))
    except NotRestorable as error:
        return Reply(stopped=("schema", error.what, error.hint))


def _clear_conflicts(metadata: Metadata, through_id: int) -> int:
    """Delete the conflict records up to an id, and return their number.

    The records of withheld rows remain, because they hold the rows.
    """
    if not metadata.has_withheld_table:
        return metadata.delete_conflicts("id <= ?", through_id)
    # The withheld rows of dropped tables are kept under a reserved name, and may go.
    dropped = f"DELETE FROM {WITHHELD} WHERE conflict <= ? AND tbl GLOB '{OWN}*'"
    metadata.execute(dropped, (through_id,))
    where = f"id <= ? AND id NOT IN (SELECT conflict FROM {WITHHELD})"
    return metadata.delete_conflicts(where, through_id)


def _disable(writer: LinkedWriter) -> None:
    """Drop the triggers and tables of linking. Raises `Rejected` while rows are withheld."""
    metadata = writer.metadata
    writer.keys.drop_triggers()
    if metadata.has_withheld_table:
        count = f"SELECT count(*) FROM {WITHHELD} WHERE tbl NOT GLOB '{OWN}*'"
        if withheld := metadata.execute(count).get:
            raise Rejected(
                f"this site has withheld rows ({withheld}), which it would lose with its links",
                hint="Restore or discard them first; see `primacy conflicts list --withheld`.",
            )
        writer.define(f"DROP TABLE {WITHHELD}")
        metadata.withholding.clear()
    for name in TABLES if writer.is_enabled else ():
        writer.define(f"DROP TABLE {name}")


def _enable(writer: LinkedWriter, request: Enable) -> None:
    """Make this database a site, or give it a new origin if its name or lineage has changed.

    The first call checks the contents and creates the tables of linking. A repeated one does
    nothing.
    """
    metadata = writer.metadata
    identity = (request.name, request.lineage)
    if not writer.is_enabled:
        baseline = _check_contents(metadata)
        for name, definition in TABLES.items():
            writer.define(f"CREATE TABLE {name}{definition}")
        metadata.execute(f"INSERT INTO {SITE} VALUES('', 0, '', ?, 0, 0)", (baseline,))
        writer.visibility.withheld.create_table()
        metadata.load()
    elif metadata.execute(f"SELECT name, lineage FROM {SITE} WHERE origin").get == identity:
        return
    origin = writer.unused_origin() if request.origin is None else request.origin
    if origin in metadata.sites or not 1 <= origin <= ORIGIN_MAX:
        hint = f"Choose an unused number from 1 to {ORIGIN_MAX}."
        raise Rejected(f"origin {origin} is not available", hint=hint)
    metadata.execute(f"UPDATE {SITE} SET name = ?, lineage = ?", identity)
    writer.lineage = request.lineage
    metadata.name = request.name
    metadata.origin = origin
    writer.keys.load(origin)
    writer.join()


def _check_contents(metadata: Metadata) -> str:
    """Refuse what cannot be linked. Returns the baseline, which identifies the contents."""
    connection, schema = metadata.connection, metadata.recording.schema
    objects = objects_of(connection.execute)
    check_objects(connection, schema, objects)
    for table in filter(None, map(metadata.table, schema.tables)):
        # A key that is an alias of the rowid is always an integer. Any other has to be checked.
        if table.table.map.alias is None:
            odd = (f"typeof({quoted(each)}) IN ('null', 'real')" for each in table.key_names)
            query = f"SELECT * FROM {quoted(table.name)} WHERE {' OR '.join(odd)}"
            with closing(connection.execute(query)) as rows:
                for row in rows:
                    table.split(row)  # It raises `Rejected` for a key that sites could not share.
    if connection.pragma("page_count") * connection.pragma("page_size") > COMPARED_BYTES_MAX:
        return secrets.token_hex(8)
    texts = sorted(normalized(each.sql) for each in objects)
    return blake2b(encode((texts, table_checksums(connection.execute))), digest_size=8).hexdigest()


def _checked_rule(metadata: Metadata, request: SetRule) -> SetRule:
    """Return the rule with its names folded, or raise `Rejected`. No column means all of them."""
    table = metadata.table(request.table)
    column = fold(request.column)
    rule = request.rule
    if rule not in rules.BUILT_IN and not rule.startswith(rules.CALLBACK):
        hint = f"The rules are {', '.join(rules.BUILT_IN)} and {rules.CALLBACK}NAME."
        raise Rejected(f"there is no rule {rule!r}", hint=hint)
    if table is None:
        raise Rejected(f"there is no table {request.table}", hint="Create it first.")
    columns = list(table.columns.values())
    target = f"{request.table}.{request.column}"
    if column and column not in columns:
        problem = "is a key or is generated" if column in table.spelling else "does not exist"
        hint = f"Columns that can have a rule: {', '.join(columns) or 'none'}."
        raise Rejected(f"column {target} {problem}", hint=hint)
    needed = [table.type_needed(each, rule) for each in ([column] if column else columns)]
    if needed and all(needed):
        raise Rejected(
            f"the rule {rule} does not fit {target.removesuffix('.')}",
            hint=f"Use a column of type {needed[0]}.",
        )
    return SetRule(table.name, column, rule)


def _check_values(metadata: Metadata, request: SetRule) -> None:
    """Refuse a new rule under which existing rows could no longer be written."""
    table = metadata.table(request.table)
    if table is None or request.rule not in _VALUES_NEEDED:
        return
    needed, fits = _VALUES_NEEDED[request.rule]
    for column, rule in table.rules.items():
        if rule != request.rule or request.column not in ("", column):
            continue
        name = quoted(column)
        where = f"{name} NOT NULL AND NOT {fits.format(name)}"
        query = f"SELECT {name} FROM {quoted(table.name)} WHERE {where} LIMIT 1"
        if (value := metadata.execute(query).get) is not None:
            raise Rejected(
                f"{table.name}.{column} holds {repr(value)[:60]}, so it cannot be a {rule}",
                hint=f"Convert its values to {needed}, or set the rule on other columns only.",
            )
