"""Reads the change feed of a SQLite cluster. See `docs/topics/changes.md`.

The client asks the primary for *pages* of its log, through a SQL function. A page consists of
*pieces*, each with the encoded changes of a transaction or of a part of one, and the client decodes
them. A position that ends in `+N` lies inside a piece, after its first N changes.
"""

import logging
import re
import time
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any, Literal, Self, assert_never, cast

import msgspec
from msgspec.structs import replace

from primacy.driver.connection import Connection, connect
from primacy.driver.exceptions import (
    Conflict,
    NotSupportedError,
    StatementRefused,
    Unavailable,
    misused,
)
from primacy.engines.sqlite.storage import images
from primacy.engines.sqlite.storage.images import TableMap, Value
from primacy.errors import Rejected
from primacy.sqlwire.feed import (
    NOW,
    OLDEST,
    READ,
    Batch,
    Blocked,
    Gap,
    Page,
    Piece,
    Request,
    parse_position,
)

WAIT_S = 1.0
RETRY_PAUSE_S = 0.2

_WITHOUT_ROWS = (
    "The write at %s was logged as a statement, so the change feed lacks its rows. To get rows, use"
    ' sqlite.logging = "row" and STORED instead of VIRTUAL columns.'
)
_INTERNAL_SQL = re.compile(r'(?:[A-Z]+ )+"?_primacy_')
"""A statement on one of primacy's own tables, such as `CREATE TABLE _primacy_receipts`."""
_ANSWERS: msgspec.msgpack.Decoder[Page | Batch | Blocked | Gap] = msgspec.msgpack.Decoder(
    Page | Batch | Blocked | Gap
)


class PositionPurged(Conflict):
    """The log no longer holds the changes after the position."""


class PositionLost(Conflict):
    """The position belongs to another cluster, or to writes that a failover or restore gave up."""


class Change(msgspec.Struct, frozen=True, gc=False):
    """One changed row, or a statement whose rows are not in the log."""

    op: Literal["insert", "update", "delete", "schema", "statement"]
    table: str | None = None
    key: dict[str, Value] | None = None
    """The primary key, or else the rowid. For an update, it is the key before the change."""
    old: dict[str, Value] | None = None
    new: dict[str, Value] | None = None
    sql: str | None = None
    parameters: list[Value] | dict[str, Value] | None = None
    position: str = ""
    """Pass it as `after` to continue with the next change."""
    transaction: str = ""
    commit_time_us: int = 0
    is_last: bool = False
    """Whether this is the last change of its transaction that the feed delivers."""


class ChangeFeed:
    """An iterator of changes, with a connection of its own. `changes` opens one.

    After it has stopped or raised an error, iterating again continues from `position`.
    """

    def __init__(
        self, connection: Connection, after: str, *, follow: bool, tables: Iterable[str]
    ) -> None:
        self.position = read_page(connection, Request(NOW)).position if after == NOW else after
        """Everything up to here has been delivered."""
        self._connection = connection
        self._follow = follow
        self._has_warned = False
        self._tables = {name.lower() for name in ([tables] if isinstance(tables, str) else tables)}
        self._changes = self._read()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        try:
            change = next(self._changes)
        except BaseException:
            self._changes = self._read()
            raise
        if change.op == "statement" and not self._has_warned:
            logging.getLogger(__name__).warning(_WITHOUT_ROWS, change.position)
            self._has_warned = True
        self.position = change.position
        return change

    def close(self) -> None:
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _read(self) -> Iterator[Change]:
        """Hold one change back, until it is known whether its transaction has another."""
        previous: Change | None = None
        # `delivered` is the N of a position inside a piece: that many changes are skipped.
        skip = 0 if self.position in ("", OLDEST) else parse_position(self.position).delivered
        for page in self._pages():
            for piece in page.pieces:
                for change in self._wanted(piece, skip):
                    if previous is not None:
                        yield previous
                    previous = change
                skip = 0
                if piece.is_last and previous is not None:
                    yield replace(previous, position=piece.position, is_last=True)
                    previous = None
            if previous is None:
                self.position = page.position

    def _wanted(self, piece: Piece, skip: int) -> Iterator[Change]:
        """Yield the piece's changes after the first `skip`, filtered by table, with positions."""
        for count, change in enumerate(changes_in(piece.payload), 1):
            name = change.table
            if count > skip and (not self._tables or name is None or name.lower() in self._tables):
                yield replace(
                    change,
                    position=f"{piece.position}+{count}",
                    transaction=piece.transaction,
                    commit_time_us=piece.commit_time_us,
                )

    def _pages(self) -> Iterator[Page]:
        """Fetch pages for ever or, without `follow`, up to where the log ended at the start."""
        after, end = self.position, 0
        while True:
            request = Request(after or OLDEST, WAIT_S if self._follow else 0.0, needs_all=not after)
            try:
                page = read_page(self._connection, request)
            except Unavailable:
                if not self._follow:
                    raise
                time.sleep(RETRY_PAUSE_S)  # noqa: TID251 - in the application's thread.
                continue
            yield page
            after = page.position
            # Only the first page sets the end.
            end = end or parse_position(page.newest).record
            is_whole = not page.pieces or page.pieces[-1].is_last
            if not self._follow and is_whole and parse_position(after).record >= end:
                return


def changes(
    url: str,
    after: str | None = None,
    *,
    follow: bool = False,
    tables: Iterable[str] = (),
    **options: Any,
) -> ChangeFeed:
    """Iterate over the acknowledged changes of a SQLite cluster, in commit order.

    `after` is the position of a change, a connection's token, "now", or "oldest" for whatever the
    log still has. Without it, the feed has every change since the database was empty. It stops at
    the present, unless `follow` is set: then it waits for more, also while the cluster has no
    primary. `tables` limits the row changes to those tables. Other options are those of `connect`.

    Iterating raises `PositionPurged` or `PositionLost` if the log lacks any of these changes.
    """
    after = (after or "").strip()
    if after not in ("", OLDEST, NOW):
        try:
            parse_position(after)
        except Rejected as error:
            raise misused(error) from None
    options.update(target="primary", local="")
    connection = connect(url, **options)
    try:
        return ChangeFeed(connection, after, follow=follow, tables=tables)
    except BaseException:
        connection.close()
        raise


def read_page(connection: Connection, request: Request) -> Page:
    """Fetch one page of undecoded changes, for a request that names no site."""
    return cast("Page", ask_feed(connection, request))


def ask_feed(connection: Connection, request: Request) -> Page | Batch | Blocked:
    """Send one request, outside a transaction. Raises `PositionPurged` or `PositionLost`.

    A `Batch` or `Blocked` answers only the request of a linked site. The server's `Gap` says that
    the position cannot be continued, and becomes one of those errors.
    """
    connection.token = ""  # The request's position is checked instead.
    try:
        (answer,) = connection.execute(READ, (images.encode(request),)).fetchone()
    except StatementRefused as error:
        if "no such function" not in error.what:
            raise
        what = "the server's release has no change feed"
        raise NotSupportedError(what, hint="Upgrade the cluster.") from None
    page = _ANSWERS.decode(answer)
    if not isinstance(page, Gap):
        return page
    again = "Copy the data again and continue from the position of the copy."
    if request.needs_all:
        hint = "Start at `now` and copy the data, or at `oldest` for what the log still has."
        raise PositionPurged(page.what, hint=hint)
    if page.is_purged:
        raise PositionPurged(page.what, hint=f"{again} To keep more, raise sqlite.log_keep_mb.")
    raise PositionLost(
        page.what, hint=f"It is from another cluster, or was lost in a failover or restore. {again}"
    )


def changes_in(payload: bytes) -> Iterator[Change]:
    """Decode the payload of a piece. The changes have no position."""
    for step in images.decode(payload):
        match step:
            case images.Rows():
                tables = {each.number: each for each in map(_table, map(bytes, step.tables))}
                yield from (_row_change(tables[row.table], row) for row in step.rows)
            case images.Ddl() if not _INTERNAL_SQL.match(step.sql):
                yield Change("schema", sql=step.sql)
            case images.Statement() if not _INTERNAL_SQL.match(step.sql):
                yield Change("statement", sql=step.sql, parameters=step.params)
            case _:
                pass


@lru_cache(maxsize=256)
def _table(encoded: bytes) -> TableMap:
    return images.decode_table(msgspec.Raw(encoded))


def _row_change(table: TableMap, row: images.Row) -> Change:
    names = table.columns
    values = row.values if isinstance(row, images.Insert) else row.old or ()
    image = dict(zip(names, values, strict=True))
    # The key's column numbers: the primary key, or a column that is the rowid, or none.
    columns = table.primary or table.key or (() if table.alias is None else (table.alias,))
    key = {names[at]: values[at] for at in columns} or {"rowid": row.rowid}
    match row:
        case images.Insert():
            return Change("insert", table.name, key, None, image)
        case images.Delete():
            return Change("delete", table.name, key, image, None)
        case images.Update():
            changed = {names[at]: value for at, value in zip(row.columns, row.values, strict=True)}
            if not columns and row.rowid_new != row.rowid:
                changed["rowid"] = row.rowid_new
            return Change("update", table.name, key, image, image | changed)
        case _:
            assert_never(row)
