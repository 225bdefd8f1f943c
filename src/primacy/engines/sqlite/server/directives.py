"""Parses the directives of sharded clients, and checks their queries against the shard's fence.

A *directive* is a pseudo-statement such as `PRIMACY PREPARE`; `sqlwire/shards.py` defines them. The
*fence* is a row with the oldest version of the shard map that this shard still serves. A client
names its own version in a FENCE directive, and is refused if that is older, because rows may have
moved since. `participant.py` makes the same check for writes.

`is_in` is the kind of transaction that the session has open.
"""

from pathlib import Path

import apsw

from primacy.engines.sqlite.storage import position
from primacy.engines.sqlite.storage.connection import StorageSettings, open_own_reader
from primacy.errors import Rejected
from primacy.sqlwire import gate, shards
from primacy.sqlwire.protocol import Access, Branch, Failure, Row, Run

NAME_CHARS_MAX = 200
READ_FENCE = f"SELECT version FROM {shards.FENCE_TABLE}"


class FenceReader:
    """Reads the committed fence at most once per commit. Use it from the event loop."""

    def __init__(self, path: Path, settings: StorageSettings) -> None:
        self._path = path
        self._settings = settings
        self._connection: apsw.Connection | None = None
        self._read_at: object = None
        """The applied position at which `_fence` was read."""
        self._fence: object = None
        self._passed: object = None
        """The last FENCE statement that was admitted. That holds at the position `_passed_at`."""
        self._passed_at: object = None

    def admits(self, version: int, applied: object) -> bool:
        """Whether a map version is served at the log position `applied`."""
        if applied is not self._read_at:
            try:
                self._connection = self._connection or open_own_reader(self._path, self._settings)
                self._fence = self._connection.execute(READ_FENCE).get
                self._read_at = applied
            except apsw.Error:
                return False  # The database is not a shard.
        return type(self._fence) is int and self._fence <= version

    def read(self, directive: str) -> int:
        """The committed fence, or for POSITION the log index. Raises `Rejected` without a fence."""
        try:
            self._connection = self._connection or open_own_reader(self._path, self._settings)
            if directive == gate.POSITION:
                return position.read(self._connection).index
            return int(self._connection.execute(READ_FENCE).get)
        except (apsw.SQLError, TypeError, ValueError) as error:
            raise Rejected(
                f"the database is not a shard: {error}", hint="Check the URL."
            ) from error

    def passes(self, run: Run, applied: object) -> bool:
        """Whether a request starts with FENCE, for a map version that is served."""
        first = run.statements[0]
        if applied is self._passed_at and first == self._passed:
            return True
        match first.rows:
            case [[int(version), _]] if first.sql == shards.FENCE and self.admits(version, applied):
                self._passed = first
                self._passed_at = applied
                return True
            case _:
                return False

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close(force=True)


def fence_arguments(run: Run) -> tuple[int, int]:
    """The map version and the lock timeout in ms of a request that starts with FENCE."""
    match run.statements[0].rows:
        case [[int(version), int(wait_ms)]] if version >= 0 and wait_ms >= 0:
            return version, wait_ms
        case _:
            raise _malformed(run)


def transaction_name(run: Run, *, is_in: Access) -> str:
    """Return the transaction's name in a PREPARE, COMMIT, ROLLBACK or ABORT directive.

    PREPARE must come inside a write transaction, and the others outside any. Raises `Rejected`
    otherwise.
    """
    directive = run.statements[0]
    needs = {shards.PREPARE: Access.WRITE} | dict.fromkeys(
        (shards.COMMIT, shards.ROLLBACK, shards.ABORT), Access.NONE
    )
    is_alone = len(run.statements) == 1 and run.begin is Access.NONE and not run.key
    is_allowed = is_alone and needs.get(directive.sql) is is_in
    match directive.rows:
        case [[str(name)]] if is_allowed and 0 < len(name) <= NAME_CHARS_MAX:
            return name
        case _:
            raise _malformed(run)


def check_alone(run: Run, *, is_in: Access) -> None:
    """Raise `Rejected` unless a directive is a request of its own, outside a transaction.

    This applies to the directives with which a client takes matching snapshots (`gate.py`).
    """
    if len(run.statements) > 1 or run.key or Access.NONE is not run.begin or is_in is not run.begin:
        raise _malformed(run)


def open_snapshot(connection: apsw.Connection) -> list[Row]:
    """Open a snapshot, and return the names of the transactions that are prepared in it.

    This is quick enough for the event loop.
    """
    connection.execute("BEGIN; SELECT 1 FROM sqlite_schema LIMIT 0")
    try:
        return list(connection.execute(f"SELECT DISTINCT id FROM {shards.PREPARED_TABLE}"))
    except apsw.SQLError as error:
        if "no such table" not in str(error):
            raise
        return []


def _malformed(run: Run) -> Rejected:
    return Rejected(
        f"{run.statements[0].sql[:40]!r} is not a valid directive here",
        hint="Use the sharded database's URL, whose connections send directives themselves.",
    )


def stale_map(number: int) -> Failure:
    what, hint = "the shard map has changed", "Read the map again."
    return Failure(number, Branch.CONFLICT, what, hint, name=shards.STALE_MAP)


def lock_timeout(number: int) -> Failure:
    what, hint = "another transaction holds the writer", "Try again."
    return Failure(number, Branch.CONFLICT, what, hint, name=shards.LOCK_TIMEOUT)
