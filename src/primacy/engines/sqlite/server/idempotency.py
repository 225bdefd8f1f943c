"""Stores the results of requests that carry an idempotency key.

A result is written to `_primacy_requests` in the request's own transaction, so it replicates with
the data, and the request takes effect at most once.

A key begins with the time of its creation, and old results are deleted in that order. The
*horizon*, stored under the empty key, lies just after the newest deleted key. An unknown key before
it may have been used already, so its request gets `OutcomeUnknown`.

A clock that was ahead can move the horizon into the future, where it would reject all new keys. The
row `~gaps` therefore lists the periods before the horizon from which no key has been deleted. A
recent key in such a *gap* is known to be new.
"""

from hashlib import blake2b

import msgspec

from primacy.clock import Clock
from primacy.engines.sqlite.storage.writer import Writer
from primacy.errors import Conflict, OutcomeUnknown, Rejected
from primacy.runtime.timeofday import Gaps, TimeOfDay, is_in_gap, used_until, with_gap
from primacy.sqlwire.protocol import Row, Run
from primacy.sqlwire.tokens import created_ms_of, first_key_at, next_key

ANSWER_BYTES_MAX = 64 << 10
"""The size limit of one stored result."""

AHEAD_MAX_MS = 300_000
"""How far a key's time may be in the future. A later key would be retained for too long."""

FORGET_EVERY_S = 60.0
FORGET_ROWS_MAX = 4_000
FORGET_BYTES_MAX = 4 << 20
"""The limits of one expiry transaction, which logs every deleted result.

They are several times what a group commit can add, and any remainder is due immediately.
"""

_CREATE = (
    "CREATE TABLE IF NOT EXISTS _primacy_requests("
    "key TEXT PRIMARY KEY, fingerprint BLOB NOT NULL, answer BLOB NOT NULL) WITHOUT ROWID"
)
_EXISTS = "SELECT 1 FROM sqlite_schema WHERE name = '_primacy_requests'"
_FIND = "SELECT fingerprint, answer FROM _primacy_requests WHERE key = ?"
_KEEP = "INSERT INTO _primacy_requests VALUES (?, ?, ?)"
_GAPS = "~gaps"
"""The key of the row of gaps.

It sorts after all other keys, and so never expires.
"""
_SET = (
    "INSERT INTO _primacy_requests VALUES (?, x'', ?) "
    "ON CONFLICT (key) DO UPDATE SET answer = excluded.answer"
)
_OLD = (
    "SELECT key, length(answer) FROM _primacy_requests "
    "WHERE key > '' AND key < ? ORDER BY key LIMIT ?"
)
_FORGET = "DELETE FROM _primacy_requests WHERE key > '' AND key < ?"


class StoredAnswer(msgspec.Struct, frozen=True, array_like=True):
    """The result returned for a repeated request. New fields must have defaults."""

    columns: list[str] | None
    rows: list[Row]
    rows_affected: int
    last_rowid: int
    types: list[str | None] | None = None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(StoredAnswer).decode


class IdempotencyTable:
    """Reads and writes the table through the writer, inside an open group."""

    def __init__(self, *, keep_s: float, clock: Clock) -> None:
        self._keep_s = keep_s
        self._time = TimeOfDay(clock.wall_s, clock.now_s)
        self._clock = clock
        self._has_table = False
        self._forget_at_s = 0.0

    @property
    def is_missing(self) -> bool:
        """Whether `prepare` must run first, as a transaction of its own."""
        return not self._has_table

    def prepare(self, writer: Writer) -> None:
        """Create the table unless it exists."""
        if not writer.execute_own(_EXISTS, ()).rows:
            writer.execute_own(_CREATE, ())

    def is_prepared(self) -> None:
        """Record that the transaction of `prepare` has committed."""
        self._has_table = True

    def answer_to(self, writer: Writer, run: Run) -> StoredAnswer | None:
        """Return an earlier attempt's result. After None, run the request and call `keep`.

        Raises `Conflict` if the key was used for other statements, `OutcomeUnknown` if its result
        may have been deleted, and `Rejected` if its time is too far in the future.
        """
        rows = writer.execute_own(_FIND, (run.key,)).rows
        if rows:
            return _stored_answer(run, rows[0])
        horizon = writer.execute_own(_FIND, ("",)).rows
        # The horizon is in the column `answer`, the second of the row.
        is_behind = bool(horizon) and run.key < _text(horizon[0][1])
        if is_behind and not self._is_new(writer, created_ms_of(run.key)):
            raise OutcomeUnknown(
                f"the key {run.key!r} is older than the retention period for responses",
                hint="Check whether the request was applied, then use a new key.",
            )
        ahead_ms = created_ms_of(run.key) - self._now_ms()
        if ahead_ms > AHEAD_MAX_MS:
            raise Rejected(
                f"the key {run.key!r} was created {ahead_ms / 1000:.0f} s in the future",
                hint="Synchronize the clocks of the client and the server.",
            )
        return None

    def _is_new(self, writer: Writer, created_ms: int) -> bool:
        """Whether a key from before the horizon is known not to have been used."""
        is_recent = created_ms > self._now_ms() - self._keep_s * 1000
        return is_recent and is_in_gap(_read_gaps(writer), created_ms)

    def keep(self, writer: Writer, run: Run, answer: StoredAnswer) -> None:
        """Store a request's result under its key."""
        raw = _encode(answer)
        if len(raw) > ANSWER_BYTES_MAX:
            raise Rejected(
                f"the answer to a request with a key has {len(raw)} bytes, "
                f"the limit is {ANSWER_BYTES_MAX}",
                hint="Return fewer rows or columns.",
            )
        writer.execute_own(_KEEP, (run.key, _fingerprint(run), raw))

    @property
    def is_due(self) -> bool:
        """Whether it is time to `forget`, as a transaction of its own."""
        return self._clock.now_s() >= self._forget_at_s

    def forget(self, writer: Writer) -> None:
        """Delete expired results.

        The horizon advances only past the newest deleted key. A clock that stays ahead therefore
        expires results early, but does not make new keys look expired.
        """
        first_kept_key = first_key_at(max(0, int((self._time.earliest_s() - self._keep_s) * 1000)))
        expired = writer.execute_own(_OLD, (first_kept_key, FORGET_ROWS_MAX)).rows
        count = _deletable_count(expired)
        is_last_batch = count == len(expired) < FORGET_ROWS_MAX
        self._forget_at_s = self._clock.now_s() + (FORGET_EVERY_S if is_last_batch else 0.0)
        if not count:
            return
        keys = [_text(key) for key, _ in expired[:count]]
        # This is "" if there is no horizon yet.
        horizon = "".join(_text(each) for _, each in writer.execute_own(_FIND, ("",)).rows)
        gaps = _read_gaps(writer)
        if (new_gaps := _gaps_without(gaps, horizon, keys)) != gaps:
            writer.execute_own(_SET, (_GAPS, _encode(new_gaps)))
        writer.execute_own(_SET, ("", max(horizon, next_key(keys[-1])).encode()))
        writer.execute_own(_FORGET, (next_key(keys[-1]),))

    def _now_ms(self) -> int:
        return int(self._clock.wall_s() * 1000)


def _read_gaps(writer: Writer) -> Gaps:
    """Return the stored gaps, each as its start and end in milliseconds."""
    for _, raw in writer.execute_own(_FIND, (_GAPS,)).rows:
        return msgspec.msgpack.decode(raw if isinstance(raw, bytes) else b"", type=Gaps)
    return ()


def _gaps_without(gaps: Gaps, horizon: str, keys: list[str]) -> Gaps:
    """Return the gaps, in milliseconds, that there are once these sorted keys are deleted."""
    newest_ms = int(horizon.partition("-")[0] or 0)
    for created_ms in map(created_ms_of, keys):
        # A gap that contains a deleted key now begins there. A long jump between two deleted keys
        # makes a new gap.
        gaps = used_until(gaps, created_ms)
        if created_ms - newest_ms > AHEAD_MAX_MS:
            gaps = with_gap(gaps, newest_ms, created_ms)
        newest_ms = max(newest_ms, created_ms)
    return gaps


def _deletable_count(expired: list[Row]) -> int:
    """How many of these (key, result length) rows can be deleted in one transaction."""
    size_bytes = 0
    for count, (_, length) in enumerate(expired):
        size_bytes += int(length or 0)
        if size_bytes > FORGET_BYTES_MAX:
            return count
    return len(expired)


def _stored_answer(run: Run, row: Row) -> StoredAnswer:
    """Return the stored result. Raises `Conflict` if the key was used for other statements."""
    fingerprint, raw = row
    if fingerprint != _fingerprint(run):
        raise Conflict(
            f"the key {run.key!r} was used for another request",
            hint="Use a new key for each distinct request.",
        )
    return _decode(raw if isinstance(raw, bytes) else b"")


def _fingerprint(run: Run) -> bytes:
    return blake2b(_encode(run.statements), digest_size=16).digest()


def _text(value: object) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)
