"""Carries the enabled or disabled state of scheduled events over to the next primary.

A replica stores enabled and disabled events alike as "disabled on the replica". So the primary
records their states in the replicated table `primacy.events`. If an event changed after the last
record, the new primary finds the statement in its own binary log.

An event is *settled* in a record if its last change was at least `SETTLED_AFTER_S` before that
record. If its time of change is still the same, it has certainly not changed since.
"""

import asyncio
from contextlib import closing, suppress
from itertools import dropwhile

import msgspec

from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.binlog.statements import logged_statement
from primacy.engines.mariadb.binlog.tail import Cursor, LogTail
from primacy.engines.mariadb.connection import Connection, integer, rows, value
from primacy.engines.mariadb.event_statements import EventName, EventStatements
from primacy.engines.mariadb.observe import unless_missing
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.tables import EVENTS_TABLE

SETTLED_AFTER_S = 2
"""The time of an event's last change has whole seconds, so it can hide a second change."""
RENEWED_EVERY_S = 60
"""Bounds the part of the log that a new primary has to read."""

_EVENTS = (
    "SELECT EVENT_SCHEMA AS `schema`, EVENT_NAME AS name, DEFINER AS definer, STATUS AS status,"
    " CAST(UNIX_TIMESTAMP(LAST_ALTERED) AS SIGNED) AS altered_s"
    " FROM information_schema.EVENTS ORDER BY 1, 2"
)


class ScheduledEvent(msgspec.Struct, frozen=True):
    """One row of `information_schema.EVENTS`."""

    schema: str
    name: str
    definer: str
    status: str
    altered_s: int

    @property
    def key(self) -> EventName:
        return self.schema, self.name.lower()


class EventRecord(msgspec.Struct, frozen=True):
    """The primary's events at one moment of its clock."""

    taken_s: int
    events: tuple[ScheduledEvent, ...]

    def settled(self) -> set[tuple[EventName, int]]:
        """Return the events whose next change is certain to show in their time of change."""
        latest_s = self.taken_s - SETTLED_AFTER_S
        return {(each.key, each.altered_s) for each in self.events if each.altered_s <= latest_s}


def read_events(connection: Connection) -> tuple[EventRecord, EventRecord | None]:
    """Return the events of this server, and the last record if there is one."""
    now_s = integer(connection, "SELECT UNIX_TIMESTAMP()")
    events = msgspec.convert(rows(connection, _EVENTS), tuple[ScheduledEvent, ...])
    stored = unless_missing(lambda: value(connection, "SELECT states FROM primacy.events"))
    record = None
    if isinstance(stored, bytes):
        with suppress(msgspec.DecodeError):
            record = msgspec.json.decode(stored, type=EventRecord)
    return EventRecord(now_s, events), record


def record_events(connection: Connection, *, may_create: bool) -> bool:
    """Renew the record if it is out of date, and return whether there is one.

    The first record is written only if there are events and `may_create` is set.
    """
    current, record = read_events(connection)
    if record is None:
        if not current.events or not may_create:
            return False
        rows(connection, EVENTS_TABLE)
    elif (current.events, current.settled()) == (record.events, record.settled()) and (
        current.taken_s - record.taken_s < RENEWED_EVERY_S
    ):
        return True
    rows(connection, "REPLACE INTO primacy.events VALUES (1, %s)", msgspec.json.encode(current))
    return True


async def previous_states(
    settings: MariaDbSettings, events: list[ScheduledEvent], record: EventRecord | None
) -> dict[EventName, bool]:
    """Return whether each event was enabled on the previous primary, omitting unknown ones.

    The record answers for the events that are settled in it and unchanged. For the others, the
    binary log is read from shortly before the record, or without one from before the oldest change.
    """
    known = record or EventRecord(min(each.altered_s for each in events), ())
    enabled = {each.key: each.status == "ENABLED" for each in known.events}
    settled = known.settled()
    changed = {each.key for each in events if (each.key, each.altered_s) not in settled}
    if not changed:
        return enabled
    logged: dict[EventName, bool] = {}
    with suppress(TimeoutError, OSError):
        async with asyncio.timeout(settings.timing.command_s):
            since_s = known.taken_s - RENEWED_EVERY_S
            logged = await asyncio.to_thread(_follow_log, settings, dict(enabled), since_s)
    return {
        **{key: state for key, state in enabled.items() if key not in changed},
        **{key: state for key, state in logged.items() if key in changed},
    }


def _follow_log(
    settings: MariaDbSettings, enabled: dict[EventName, bool], since_s: int
) -> dict[EventName, bool]:
    """Update `enabled` with the statements that were logged from a Unix time on, and return it."""
    data, statements = settings.layout.data, EventStatements(enabled)
    files = binary_logs(data)
    recent = [each for each in files[:-1] if each.stat().st_mtime >= since_s] + files[-1:]
    with closing(LogTail(data, Cursor(recent[0].name if recent else ""))) as tail:
        for event in dropwhile(lambda it: it.time_s < since_s, tail.read()):
            statement = logged_statement(event.kind, event.body, settings.dialect.engine)
            statements.apply(statement.text, statement.schema)
    return enabled
