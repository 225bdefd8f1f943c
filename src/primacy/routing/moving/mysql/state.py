"""Reads a MySQL or MariaDB session's state from one server, and restores it on another.

Reading changes the session and releases its locks, so it is done only just before leaving.
"""

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from primacy.routing.moving.mysql import packets
from primacy.routing.moving.mysql.channel import Channel, Result, ServerError
from primacy.routing.moving.mysql.facts import VARIABLES_MAX, Facts
from primacy.routing.moving.mysql.packets import Command
from primacy.routing.moving.reasons import Ended, Unmovable

CLEAR_WARNINGS = b"DO (SELECT 1 FROM (SELECT 1) t)"
"""The client must not see those of the router's own statements."""

_ALL = b" LIMIT 100000"
"""It overrides the session's `sql_select_limit`."""
_CHARACTER_SETS = (b"character_set_client", b"collation_connection", b"character_set_results")
_LIMITS = (b"max_join_size", b"sql_big_selects", b"sql_select_limit")
_ALWAYS = (*_CHARACTER_SETS, *_LIMITS, b"sql_mode", b"autocommit", b"wait_timeout", b"sql_log_bin")
"""The login sets some of them, so they can matter even if they equal the global value."""
_DERIVED = re.compile(
    rb"(character_set|collation)_database|character_set_connection|gtid_\w+|server_id"
    rb"|max_(allowed_packet|user_connections)|net_buffer_length|(error|warning)_count|\w+_user"
    rb"|identity|(last_)?insert_id|pseudo_\w+|rand_seed\d|timestamp|statement_id|wsrep_\w+"
    rb"|(original|immediate)_\w+"
)
"""They follow from others, belong to the server, or change with every statement."""
_RESTRICTED, _WRONG_SCOPE = 1227, 1238
_NOT_FOR_SESSION = (1193, _RESTRICTED, 1229, _WRONG_SCOPE, 1621)
"""The errors for a variable that is unknown, restricted, global or read-only."""
_PLAIN = b"SET NAMES utf8mb4, sql_mode = '', max_join_size = %d, sql_select_limit = %d" % (
    (2**64 - 1,) * 2
)

_CHANGED_ON_MARIADB = b"""SELECT LOWER(variable_name) FROM information_schema.system_variables
WHERE read_only = 'NO' AND (variable_scope = 'SESSION ONLY'
  OR variable_scope = 'SESSION' AND NOT BINARY session_value <=> BINARY global_value)"""
_CHANGED_ON_MYSQL = b"""SELECT variable_name FROM performance_schema.session_variables s
LEFT JOIN performance_schema.global_variables g USING (variable_name)
WHERE NOT CAST(s.variable_value AS BINARY) <=> CAST(g.variable_value AS BINARY)"""
_VARIABLES_ON_MARIADB = b"SELECT variable_name FROM information_schema.user_variables"

_OBSTACLES = {
    b"com_create_temporary_table": (Ended.TEMPORARY, "it has created a temporary table"),
    b"com_create_table": (Ended.TEMPORARY, "it may have created a temporary table"),
    b"com_prepare_sql": (Ended.STATEMENT, "it has used PREPARE with a text that is not known"),
    b"com_lock_tables": (Ended.LOCK, "it may have locked tables"),
    b"com_lock_instance": (Ended.LOCK, "it may have locked the instance"),
    b"com_ha_open": (Ended.CURSOR, "it has used HANDLER"),
}
_RUN_CODE = (b"com_set_option", b"com_call_procedure")
_COUNTERS = b"SHOW SESSION STATUS WHERE variable_name IN ('%b')" % b"', '".join(
    (*_OBSTACLES, *_RUN_CODE)
)
_INTEGERS, _DECIMALS, _FLOATS = (1, 2, 3, 8, 9), (0, 246), (4, 5)
_UNSIGNED = 32


@dataclass(slots=True, repr=False)
class State:
    settings: dict[bytes, bytes] = field(default_factory=dict)
    """Each name with its value as an SQL expression."""
    variables: dict[bytes, bytes] = field(default_factory=dict)
    defaults: Mapping[bytes, bytes] = field(default_factory=dict)
    """The server's global values, which the other session variables have."""
    database: bytes | None = None
    role: bytes = b"NONE"
    last_insert_id: int = 0
    position: bytes = b""
    """The session has seen no data beyond this GTID position."""


ListVariables = Callable[[bool], Awaitable[list[bytes]]]
"""Names a session's user variables. It is told whether stored code has run CALL or SET."""


async def read_state(
    server: Channel, facts: Facts, list_variables: ListVariables, *, is_mariadb: bool
) -> State:
    """Raises `Unmovable` or `ServerError`."""
    state = State(settings=await _read_settings(server, list(_ALWAYS)))
    await server.query(_PLAIN)
    facts.explained[b"com_set_option"] += 1
    counters = {(n or b"").lower(): int(v or 0) for n, v in (await server.query(_COUNTERS)).rows}
    unexplained = {name for name, count in counters.items() if count > facts.explained[name]}
    for name, obstacle in _OBSTACLES.items():
        if name in unexplained and not (is_mariadb and name == b"com_create_table"):
            raise Unmovable(*obstacle)
    changed = await _column(server, _CHANGED_ON_MARIADB if is_mariadb else _CHANGED_ON_MYSQL)
    names = [name for name in changed if name not in _ALWAYS and not _DERIVED.fullmatch(name)]
    state.settings |= await _read_settings(server, names)
    if is_mariadb:
        variables = await _column(server, _VARIABLES_ON_MARIADB)
    else:
        variables = await list_variables(not unexplained.isdisjoint(_RUN_CODE))
    state.variables = await _read_variables(server, variables)
    await _read_rest(server, state, is_mariadb=is_mariadb)
    return state


async def _column(server: Channel, query: bytes) -> list[bytes]:
    return [row[0] or b"" for row in (await server.query(query + _ALL)).rows]


async def _read_settings(server: Channel, names: list[bytes]) -> dict[bytes, bytes]:
    if not names:
        return {}
    query = b"SELECT " + b", ".join(b"@@session." + name for name in names) + _ALL
    try:
        result = await server.query(query)
    except ServerError as error:  # MySQL lists a global variable that changes during the listing.
        others = [name for name in names if b"'%b'" % name not in error.payload]
        if error.code != _WRONG_SCOPE or others == names:
            raise
        return await _read_settings(server, others)
    values = zip(result.columns, result.rows[0], strict=True)
    literals = (_number(column, value) or _text(value or b"") for column, value in values)
    return dict(zip(names, literals, strict=True))


async def read_defaults(server: Channel) -> Mapping[bytes, bytes]:
    found = (await server.query(b"SHOW GLOBAL VARIABLES")).rows
    return {name: value or b"" for name, value in found if name and not _DERIVED.fullmatch(name)}


async def _read_variables(server: Channel, names: list[bytes]) -> dict[bytes, bytes]:
    if len(names) > VARIABLES_MAX:
        raise Unmovable(Ended.SETTING, f"it has more than {VARIABLES_MAX} user variables")
    if not names:
        return {}
    quoted = [b"@" + _quoted(name) for name in names]
    parts = (
        b"%b, HEX(%b), CHARSET(%b), COLLATION(%b)" % (each, each, each, each) for each in quoted
    )
    result = await server.query(b"SELECT " + b", ".join(parts) + _ALL)
    found = {}
    for index, name in enumerate(quoted):
        value, *text = result.rows[0][4 * index : 4 * index + 4]
        hexed, charset, collation = (each or b"" for each in text)
        if value is not None:
            literal = b"_%b X'%b' COLLATE %b" % (charset, hexed, _quoted(collation))
            found[name] = _typed(result.columns[4 * index], value) or literal
    return found


async def _read_rest(server: Channel, state: State, *, is_mariadb: bool) -> None:
    query = (
        b"SELECT RELEASE_ALL_LOCKS(), ABS(@@timestamp - UNIX_TIMESTAMP(SYSDATE(6))) > 60,"
        b" DATABASE(), CURRENT_ROLE(), LAST_INSERT_ID(), " + position_of(is_mariadb=is_mariadb)
    )
    result = await server.query(query + _ALL)
    lock_count, is_time_set, state.database, role, last_id, position = result.rows[0]
    if lock_count != b"0":
        raise Unmovable(Ended.LOCK, "it holds a lock of GET_LOCK")
    if is_time_set != b"0":
        raise Unmovable(Ended.OTHER_STATE, "it has set timestamp")
    state.role = (_quoted(role) if is_mariadb else role) if role else b"NONE"
    state.last_insert_id, state.position = int(last_id or 0), position or b""


def position_of(*, is_mariadb: bool) -> bytes:
    return b"@@global.gtid_current_pos" if is_mariadb else b"@@global.gtid_executed"


async def has_reached(server: Channel, position: bytes, *, is_mariadb: bool) -> bool:
    own = position_of(is_mariadb=is_mariadb)
    if not is_mariadb:
        return await _column(server, b"SELECT GTID_SUBSET(%b, %b)" % (_text(position), own)) == [
            b"1"
        ]
    gtid = re.compile(rb"(\d+)-\d+-(\d+)")
    reached = dict(gtid.findall((await _column(server, b"SELECT " + own))[0]))
    return all(int(reached.get(domain, 0)) >= int(n) for domain, n in gtid.findall(position))


async def restore_state(
    server: Channel,
    state: State,
    defaults: Callable[[], Awaitable[Mapping[bytes, bytes]]],
    unsettable: set[bytes],
) -> Result:
    """Return the result of the last SET. Raises `ServerError` if the server refuses a part."""
    await server.query(_PLAIN)
    await server.query(b"SET ROLE " + state.role)
    if state.database is not None:
        await server.run(Command.INIT_DB, state.database)
    await _undo_new_defaults(server, state, await defaults(), unsettable)
    current = await _read_settings(server, list(state.settings))
    changed = [n for n, value in state.settings.items() if value != current[n] or n in _LIMITS]
    parts = [b"%b = %b" % each for each in state.variables.items()]
    parts += [b"@@session.%b = %b" % (name, state.settings[name]) for name in changed]
    await server.query(b"DO LAST_INSERT_ID(%d)" % state.last_insert_id)
    return await server.query(b"SET " + b", ".join(parts))


async def _undo_new_defaults(
    server: Channel, state: State, defaults: Mapping[bytes, bytes], unsettable: set[bytes]
) -> None:
    """Keep what the former server's globals gave, except in an upgrade. It adds to `unsettable`."""
    if defaults.get(b"version") != state.defaults.get(b"version"):
        return
    for name, value in state.defaults.items():
        if defaults.get(name, value) == value or name in state.settings or name in unsettable:
            continue
        literal = value if re.fullmatch(rb"-?[\d.]+", value) else _text(value)
        try:
            await server.query(b"SET @@session.%b = %b" % (name, literal))
        except ServerError as error:
            if error.code not in _NOT_FOR_SESSION:
                raise
            if error.code != _RESTRICTED:
                unsettable.add(name)


async def restore_statements(server: Channel, facts: Facts) -> None:
    """Prepare the session's statements, and account for the router's own commands."""
    for named in facts.named.values():
        await server.query(named.text or b"")
    for statement in facts.statements.values():
        statement.server_id = await server.prepare(statement.text or b"")
        statement.lacks_types = True
    facts.explained = Counter({b"com_prepare_sql": len(facts.named)})
    facts.explained[b"com_set_option"] = server.set_count


def _number(column: bytes, value: bytes | None) -> bytes:
    """Return a literal for NULL or a number, and nothing for text."""
    if value is None:
        return b"NULL"
    is_number = column[-6] in (*_INTEGERS, *_DECIMALS, *_FLOATS)
    return value if is_number and re.fullmatch(rb"[-+.e\d]+", value) else b""


def _typed(column: bytes, value: bytes) -> bytes:
    literal, kind = _number(column, value), column[-6]
    if kind in _FLOATS and b"e" not in literal:
        return literal + b"e0"
    if kind in _DECIMALS and b"." not in literal:
        return b"CAST(%b AS DECIMAL(65))" % literal
    if kind in _INTEGERS and packets.number(column[-5:], 0, 2) & _UNSIGNED:
        return b"CAST(%b AS UNSIGNED)" % literal
    return literal


def _text(value: bytes) -> bytes:
    return b"_utf8mb4 X'%b'" % value.hex().encode()


def _quoted(name: bytes) -> bytes:
    return b"`%b`" % name.replace(b"`", b"``")
