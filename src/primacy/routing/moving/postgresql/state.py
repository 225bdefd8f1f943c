"""Reads what a PostgreSQL server can list of a session's state.

The router sends one batch of queries on the session's own connection. Each row of the listings has
five columns: its kind, a name, a value, and two whose meaning depends on the kind. They give the
settings, the prepared statements, and the *obstacles*: state that cannot move, such as a LISTEN.

PostgreSQL does not list *custom* settings, such as `app.user_id`, so the caller names those that
the session may have set.

The state is read so that the session can *move* to another server. `requests.book.confirmed` is the
router's record of the prepared statements. One of them `is_missing` if the current server lacks it
after a move, and `is_complete` if the router has its text.
"""

import struct
from collections.abc import Hashable, Mapping, Set
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import lru_cache
from typing import NamedTuple, cast

from primacy.routing.moving.postgresql import known, probe, traits
from primacy.routing.moving.postgresql.activity import text
from primacy.routing.moving.postgresql.known import Effect
from primacy.routing.moving.postgresql.probe import Probe, Rows, query
from primacy.routing.moving.postgresql.requests import LAST_QUERY_BYTES_MAX, Requests
from primacy.routing.moving.postgresql.statements import Prepared
from primacy.routing.moving.reasons import Ended, Unmovable

ENCODING = b"client_encoding"

_SHOWN = (ENCODING, b"session_authorization", b"role")
"""The router changes these for its own queries, so it reads them first with SHOW."""
_USER = b"""
SELECT 'user', current_user, pg_catalog.to_regrole(pg_catalog.quote_ident(current_user))
  ::pg_catalog.oid, '', ''
"""
_SETTINGS = b"""
WITH settings AS (SELECT source, name, context FROM pg_catalog.pg_show_all_settings())
SELECT 'setting', name, pg_catalog.current_setting(name), source, context FROM settings
WHERE source OPERATOR(pg_catalog.=) ANY ('{session,user,database,database user,global}')
  OR name OPERATOR(pg_catalog.~~) '%.%' OR name OPERATOR(pg_catalog.=) 'synchronous_commit'
UNION ALL SELECT 'baseline', '', pg_catalog.string_agg(
  pg_catalog.concat(name, '=', pg_catalog.current_setting(name)), pg_catalog.chr(1)), '', ''
FROM settings WHERE source OPERATOR(pg_catalog.=) ANY ('{default,configuration file}')
  AND context OPERATOR(pg_catalog.=) 'user'
"""
"""`_SETTINGS` runs before most of the router's local settings, which would hide the client's."""
_REST = b"""
SELECT 'custom', name, current_setting(name), set_config(name, NULL, true), ''
FROM unnest(string_to_array($1, chr(1))) name
WHERE 'NO_SHOW_ALL' = ANY (pg_settings_get_flags(name))
UNION ALL SELECT 'timeout', name, '', set_config(name, NULL, true), set_config(name, '0', true)
FROM unnest(string_to_array($3, ',')) name
UNION ALL SELECT CASE WHEN from_sql THEN 'sql' ELSE 'protocol' END, name,
  CASE WHEN from_sql OR name = ANY (string_to_array($2, chr(1))) THEN statement END,
  array_to_string(parameter_types::oid[], ' '), ''
FROM pg_prepared_statement()
UNION ALL SELECT 'listen', '', '', '', '' WHERE EXISTS (SELECT FROM pg_listening_channels())
UNION ALL SELECT 'lock', '', '', '', '' WHERE EXISTS (
  SELECT FROM pg_lock_status() WHERE locktype = 'advisory' AND pid = pg_backend_pid())
UNION ALL SELECT 'temporary', '', '', '', '' WHERE pg_my_temp_schema() <> 0 AND EXISTS (
  SELECT FROM pg_depend
  WHERE refclassid = 'pg_namespace'::regclass AND refobjid = pg_my_temp_schema())
UNION ALL SELECT 'slot', '', '', '', '' WHERE EXISTS (
  SELECT FROM pg_get_replication_slots() WHERE temporary AND active_pid = pg_backend_pid())
UNION ALL SELECT 'cursor', '', '', '', '' WHERE EXISTS (SELECT FROM pg_cursor() WHERE is_holdable)
"""
"""Lists the custom settings ($1), the timeouts ($3), the prepared statements and the obstacles.

$2 names the statements whose text the router lacks. `set_config(name, NULL, true)` resets a setting
for the transaction, and so gives the value that the session has inherited.
"""
_OBSTACLES = {
    b"listen": (Ended.LISTEN, "it listens for notifications"),
    b"lock": (Ended.LOCK, "it holds an advisory lock"),
    b"temporary": (Ended.TEMPORARY, "it has a temporary table or another temporary object"),
    b"slot": (Ended.TEMPORARY, "it has a temporary replication slot"),
    b"cursor": (Ended.CURSOR, "it has a cursor WITH HOLD"),
}
_DEFAULT_SOURCES = (b"user", b"database", b"database user", b"global")
_NOTE = b"-- primacy has read the state of this session. Its last query was: "


class Origin(Enum):
    """Where a setting's value comes from."""

    SESSION = auto()
    LOGIN = auto()
    """A default of the role or the database, which stays as it was at the login."""
    ELSEWHERE = auto()
    """Either that or the server's configuration. The server does not tell for a custom setting."""


class Setting(NamedTuple):
    name: bytes
    value: bytes
    origin: Origin

    def __repr__(self) -> str:
        return f"Setting({self.name!r})"


@dataclass(frozen=True, slots=True, kw_only=True)
class State:
    """What a server has listed for a session. Text is in the router's `text_encoding`."""

    settings: tuple[Setting, ...]
    encoding: bytes
    authorization: bytes
    role: bytes
    user: bytes
    user_oid: bytes
    commits_wait: bool
    """Whether its `synchronous_commit` makes commits wait for standbys."""
    baseline: bytes = field(repr=False)
    """The settings that have the server's own value. Most sessions share this object."""
    listed: frozenset[bytes]
    """The settings that are not custom ones although they have a dot, and a few more."""
    obstacle: tuple[Ended, str] | None

    def check(self) -> None:
        if self.obstacle is not None:
            raise Unmovable(*self.obstacle)


async def read_state(server: Probe, custom: Set[bytes], requests: Requests) -> State:
    """Read the state, including the `custom` settings. Raises `ProbeFailed`.

    This also brings the record of prepared statements in `requests` up to date.
    """
    names = (name for name in custom if not name.startswith(b"primacy."))
    without_text = (name for name, each in requests.book.confirmed.items() if not each.is_complete)
    # Each setting is read before the router changes it for its own transaction. `login_role` sets
    # aside a role that may see less, and `SHIELD` fixes the search path and other settings.
    batch = b"".join(query(b"SHOW " + name) + probe.switched_off(name) for name in server.timeouts)
    batch += b"".join(query(b"SHOW " + name) for name in _SHOWN)
    batch += (
        server.own_encoding + query(_USER) + server.login_role + query(_SETTINGS) + probe.SHIELD
    )
    batch += query(_REST, b"\1".join(names), b"\1".join(without_text), b",".join(server.timeouts))
    rows = await server.unshielded_rows(batch, last=_note(requests.last_query))
    # The first rows are the results of SHOW, one for each name.
    shown = {name: row[0] for name, row in zip((*server.timeouts, *_SHOWN), rows, strict=False)}
    rows = rows[len(shown) :]
    _reconcile(requests, rows, server.encoding)
    return decode_state(shown, rows, requests.activity.chosen)


def _note(last_query: bytes) -> bytes:
    """Return a comment for `pg_stat_activity`, which would otherwise show the router's query."""
    line = b" ".join(last_query[:LAST_QUERY_BYTES_MAX].split())
    return probe.parse_only(_NOTE + line.decode("ascii", "replace").encode("ascii", "replace"))


def decode_state(shown: Mapping[bytes, bytes], rows: Rows, chosen: Set[bytes]) -> State:
    """Build the state from the rows of the listings.

    `shown` has the values that the router had to change before it could list the others. `chosen`
    names the settings that the session has set, perhaps to the value that they had.
    """
    settings, listed, values = [], set(), {}
    obstacles = []
    for kind, name, value, source, context in rows:
        values[kind if kind != b"setting" else name] = (name, value)
        if kind == b"setting":
            listed.add(key := name.lower())
            # MOVES means that the setting can be restored elsewhere, and None that it is unknown.
            effect = Effect.MOVES if b"." in key else known.SETTINGS.get(key)
            if source == b"session" and effect is None:
                obstacles.append((Ended.SETTING, f"it has set {text(name)}, which is not known"))
            elif key in shown or effect is not Effect.MOVES:
                continue
            elif source == b"session":
                settings.append(Setting(key, value, Origin.SESSION))
            elif source in _DEFAULT_SOURCES and context == b"user":
                settings.append(Setting(key, value, Origin.LOGIN))
        elif kind in (b"custom", b"timeout"):
            # In these rows, `source` is the inherited value.
            session_value = shown.get(name, value)
            is_own = session_value != source or name in chosen
            settings.append(
                Setting(name, session_value, Origin.SESSION if is_own else Origin.ELSEWHERE)
            )
    obstacles += [each for kind, each in _OBSTACLES.items() if kind in values]
    return State(
        settings=tuple(settings),
        encoding=shown[ENCODING],
        authorization=shown[b"session_authorization"],
        role=shown[b"role"],
        user=values[b"user"][0],
        user_oid=values[b"user"][1],
        commits_wait=traits.commits_wait(values[b"synchronous_commit"][1]),
        baseline=_interned(values[b"baseline"][1]),
        listed=_interned(frozenset(listed)),
        obstacle=obstacles[0] if obstacles else None,
    )


def _reconcile(requests: Requests, rows: Rows, encoding: bytes) -> None:
    """Make the router's record of prepared statements agree with the server's list.

    A function can prepare and deallocate statements too, which no message shows.
    """
    book = requests.book
    server_rows = {row[1]: row for row in rows if row[0] in (b"sql", b"protocol")}
    server_rows.pop(probe.NAME, None)
    for name in [name for name, each in book.confirmed.items() if not each.is_missing]:
        if name not in server_rows and name.isascii():
            book.remove(name)
    for name, (kind, _, source, oids, _) in server_rows.items():
        statement = book.confirmed.get(name)
        if statement is not None and statement.is_missing and not source.strip():
            continue
        numbers = [int(each) for each in oids.split()]
        types = (
            None if kind == b"sql" else struct.pack(f"!H{len(numbers)}I", len(numbers), *numbers)
        )
        # Keep a record that has its text, unless PREPARE has since made a different statement.
        if statement is not None and statement.is_complete:
            if types is not None:
                statement.types = types
                continue
            if statement.types is None and (statement.text in source or not source.isascii()):
                continue
        if source:
            book.add(name, _statement_from_server(requests, name, source, types, encoding))


def _statement_from_server(
    requests: Requests, name: bytes, source: bytes, types: bytes | None, encoding: bytes
) -> Prepared:
    """Build the record of a statement that the server lists. `types` is None for PREPARE.

    The server remembers the whole query string, whose other commands must not run again.
    """
    before, reader = requests.book.confirmed.get(name), requests.reader
    if types is None:
        commands = [each for other, each in reader.prepare_commands(source) if other == name]
        source = commands[0] if len(commands) == 1 else b""
    usage = reader.read(source)
    if types is None:
        usage = next((getattr(each, "usage", None) for each in usage.steps), None) or usage
    statement = Prepared(name, source, types, usage, is_complete=bool(source))
    statement.context, statement.overrides = (
        requests.literals.reported,
        requests.literals.unreported,
    )
    if before is not None and not before.is_complete:
        statement.context, statement.overrides = before.context, before.overrides
        statement.description = before.description
    statement.overrides += ((ENCODING, encoding),)
    return statement


@lru_cache(maxsize=64)
def _first_of(value: Hashable) -> Hashable:
    return value


def _interned[H: Hashable](value: H) -> H:
    """Return an equal object that was seen earlier, so that sessions share one copy."""
    return cast(H, _first_of(value))
