"""Keeps a node's pending subjects up to date with its binary log.

The log shows a statement however it reached the server: through a router, directly or in stored
code. The subjects are saved together with the place in the log, so a restarted agent finds the rest
again. A log file that ends with the node's own transaction, and was not closed, shows a crash as
the primary. All definitions are then compared.

A primary *announces* a subject that no statement names on the other nodes. It does so in a comment
on the table of checks, because only a schema change reaches every node's log as text.
"""

import re
import threading
from collections.abc import Callable
from contextlib import suppress

import msgspec

from primacy.clock import Clock
from primacy.engines.mariadb.binlog.statements import LoggedStatement, logged_statement
from primacy.engines.mariadb.binlog.tail import Cursor, LogTail, StatementEvent
from primacy.engines.mariadb.failed_changes import is_counted
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.node_state import replace_durably
from primacy.model import Incarnation
from primacy.verification.statements.pending import (
    ALL,
    CRASH,
    ROWS,
    Entry,
    Pending,
    State,
    Subject,
    identify,
)

NOTE_NAME = "checks.json"
EARLIER_NOTE_NAME = "schema-watch.json"
"""It has the `Cursor` at which release 0.8.0 has stopped."""
SAVE_AFTER_S, SAVE_IDLE_AFTER_S = 2.0, 60.0
CONNECTIONS_MAX = 10_000

_ANNOUNCEMENT = re.compile(rb"ALTER TABLE primacy\.checks COMMENT 'check ([0-9a-f]+)'")
_MAY_NUMBER_ROWS = re.compile(rb"\b(AUTO_INCREMENT|SERIAL|IGNORE)\b", re.I)
_MAY_CHANGE_SCHEMA = re.compile(rb"(CREATE|ALTER|DROP|RENAME|OPTIMIZE|GRANT|REVOKE)\b", re.I)


class _Note(msgspec.Struct, frozen=True):
    incarnation: Incarnation | None
    cursor: Cursor
    entries: tuple[Entry, ...] = ()
    doubt_count: int = 0
    unsettled: dict[int, set[Subject]] = {}


def announcement(subject: Subject, cause: str, *, is_binding: bool) -> str:
    """Return the statement that makes a subject pending on every node."""
    text = msgspec.json.encode((subject, cause[:100], is_binding)).hex()
    return f"ALTER TABLE primacy.checks COMMENT 'check {text}'"


def enter_statement(
    pending: Pending, statement: LoggedStatement, shared: Entry, *, folds_case: bool
) -> set[Subject]:
    """Enter what a logged statement names or announces, and return the binding subjects."""
    if announced := _ANNOUNCEMENT.fullmatch(statement.text):
        with suppress(ValueError):
            text = bytes.fromhex(announced[1].decode())
            subject, cause, binds = msgspec.json.decode(text, type=tuple[Subject, str, bool])
            pending.enter(subject, msgspec.structs.replace(shared, cause=cause), binds=binds)
        return set()
    if not _MAY_CHANGE_SCHEMA.search(statement.text):
        return set()
    return pending.add(statement.schema_changes(folds_case=folds_case), shared)


class Watch:
    """Its methods block, so the event loop must neither call them nor take `lock`.

    Hold that lock to change `pending` or `unsettled`.
    """

    def __init__(
        self, settings: MariaDbSettings, clock: Clock, incarnation: Callable[[], Incarnation | None]
    ) -> None:
        self._settings, self._clock, self._incarnation = settings, clock, incarnation
        self._folds_case = settings.further.get("lower_case_table_names") == "1"
        self.lock = threading.RLock()
        self.logged_count = 0
        """The number of own statements of the kinds that `failed_changes.py` counts."""
        self.has_numbered = False
        """Set by an own statement whose result may depend on the order in which rows are stored."""
        self.changed_at_s = self.table_dropped_at_s = self._saved_at_s = float("-inf")
        self._saved = self._read_note()
        self._begin(msgspec.json.decode(msgspec.json.encode(self._saved), type=_Note))

    def _read_note(self) -> _Note:
        notes = self._settings.layout.notes
        with suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode((notes / NOTE_NAME).read_bytes(), type=_Note)
        with suppress(OSError, msgspec.DecodeError):
            cursor = msgspec.json.decode((notes / EARLIER_NOTE_NAME).read_bytes(), type=Cursor)
            return _Note(None, cursor)
        return _Note(None, Cursor())

    def _begin(self, note: _Note) -> None:
        self.incarnation = note.incarnation
        self.tail = LogTail(self._settings.layout.data, note.cursor)
        self.pending = Pending(note.entries, note.doubt_count)
        self.unsettled = note.unsettled
        """The binding subjects of each connection whose reply may still be held."""

    def scan(self) -> None:
        """Enter what has been logged since the last call."""
        with self.lock:
            if (incarnation := self._incarnation()) is None:
                return
            if self.incarnation not in (None, incarnation):  # A new copy was made of checked data.
                self.tail.close()
                self._begin(_Note(incarnation, Cursor(), (), self.pending.doubt_count + 1))
            self.incarnation, crash_count = incarnation, self.tail.crash_count
            for event in self.tail.read():
                self._on_statement(event)
            if self.tail.crash_count > crash_count:
                self.doubt_all(CRASH)

    def doubt_all(self, cause: str) -> None:
        """Have all definitions checked, which the primary will first announce."""
        ident = identify(self._clock.wall_s())
        with self.lock:
            entry = Entry(subject=ALL, ident=ident, cause=cause, state="inconclusive")
            self.pending.enter(ALL, entry, binds=False)

    def _on_statement(self, event: StatementEvent) -> None:
        statement = logged_statement(event.kind, event.body, self._settings.dialect.engine)
        if event.is_own:
            self.logged_count += is_counted(statement.head())
        shared = Entry(
            subject=ALL,
            ident=identify(event.gtid),
            cause="",
            is_own=event.is_own,
            since_s=self._clock.wall_s(),
        )
        if statement.text.startswith(b"DROP") and re.search(rb"`(checks|primacy)`", statement.text):
            self.table_dropped_at_s = self._clock.now_s()
        if _MAY_CHANGE_SCHEMA.search(statement.text):
            self.changed_at_s = self._clock.now_s()
        subjects = enter_statement(self.pending, statement, shared, folds_case=self._folds_case)
        if subjects and event.is_own:
            is_computing = any(each.kind == ROWS for each in subjects)
            self.has_numbered |= is_computing and bool(_MAY_NUMBER_ROWS.search(statement.text))
            connection_id = event.connection_id
            self.unsettled[connection_id] = self.unsettled.get(connection_id, set()) | subjects
            if len(self.unsettled) > CONNECTIONS_MAX:  # A direct client's reply is never held.
                del self.unsettled[next(iter(self.unsettled))]

    def entries(self) -> list[Entry]:
        """Return copies of the entries, which later statements do not change."""
        with self.lock:
            return [msgspec.structs.replace(each) for each in self.pending.entries.values()]

    def conclude(self, entry: Entry, state: State | None) -> None:
        with self.lock:
            self.pending.conclude(entry, state, self._clock.wall_s())

    def release(self, entry: Entry) -> None:
        """Hold no reply for an empty table whose check is committed, since every replica passes."""
        with self.lock:
            for subjects in self.unsettled.values() if self.pending.has(entry) else ():
                subjects.discard(entry.subject)

    def forget(self, connection_id: int, subjects: set[Subject]) -> None:
        """Note that a connection's reply has passed, unless it has logged more since."""
        with self.lock:
            if self.unsettled.get(connection_id) is subjects:
                del self.unsettled[connection_id]

    def is_current(self, entry: Entry) -> bool:
        """Read the log to its end, and return whether the entry still stands."""
        with self.lock:
            self.scan()
            return self.pending.has(entry)

    def save(self) -> None:
        """Save the state, unless that was done recently."""
        with self.lock:
            waited_s = self._clock.now_s() - self._saved_at_s
            if waited_s < SAVE_AFTER_S or self.incarnation is None:
                return
            entries, count = tuple(self.entries()), self.pending.doubt_count
            unsettled = {key: set(each) for key, each in self.unsettled.items() if each}
            note = _Note(self.incarnation, self.tail.cursor, entries, count, unsettled)
        is_urgent = (entries, count) != (self._saved.entries, self._saved.doubt_count)
        if is_urgent or (waited_s >= SAVE_IDLE_AFTER_S and note != self._saved):
            self._saved_at_s = self._clock.now_s()
            with suppress(OSError):  # On a full disk, the log still has it all.
                replace_durably(self._settings.layout.notes / NOTE_NAME, msgspec.json.encode(note))
                self._saved = note
