"""Gives a new server connection a session's state, and compares the result.

1. The router asks which character sets the login has given, at most once a second for each user and
   collation.
2. It prepares the statements whose *context*, the database and settings, has changed since the
   client prepared them. One that was prepared under a computed setting which has changed since ends
   the session when it is used.
3. It sends the state and the queries that check it in one batch.
4. It prepares the named statements. A statement of the protocol normally waits for its next use.

Raises `ServerError` if the server refuses a part, and `Unmovable` if the result differs.

`saved.identity` holds the default database, the role and LAST_INSERT_ID(), in this order.

The state was `saved` on the session's former server. An `Origin` has the facts of its first login,
`login_names` is the SET clause for that login's character sets, and `AS_AT_LOGIN` stands for that
clause. A *named* statement was made by PREPARE. A *postponed* one is not prepared on this server
yet.
"""

from collections.abc import Iterable
from contextlib import suppress

from primacy.routing.moving.mysql import state
from primacy.routing.moving.mysql.assignments import NAMES
from primacy.routing.moving.mysql.catalog import CHARACTER_SETS
from primacy.routing.moving.mysql.channel import TIMED_OUT, Channel, Result, ServerError, query
from primacy.routing.moving.mysql.code import quoted
from primacy.routing.moving.mysql.facts import Origin
from primacy.routing.moving.mysql.packets import Command
from primacy.routing.moving.mysql.state import State
from primacy.routing.moving.mysql.statements import AS_AT_LOGIN, Context, Statement, Statements
from primacy.routing.moving.reasons import Ended, Unmovable

_UTF8 = b"SET NAMES utf8mb4"
_RESTRICTED = 1227
"""The error for an assignment that needs a privilege."""
_IDENTITY_NAMES = ("default database", "role", "LAST_INSERT_ID()")
_DIGITS = b"(SELECT 0" + b"".join(b" UNION ALL SELECT %d" % n for n in range(1, 10)) + b")"
"""A derived table of ten rows. Joining n of them gives 10^n rows."""


def _use(database: bytes) -> list[bytes]:
    return [bytes([Command.INIT_DB]) + database] if database else []


def _set_role(saved: State, engine: str) -> bytes:
    role = saved.identity[1]
    return b"SET ROLE " + ((quoted(role) if engine == "mariadb" else role) if role else b"NONE")


def _clauses(saved: State, names: Iterable[bytes]) -> list[bytes]:
    """Return the clauses of SET for LAST_INSERT_ID() and for the named settings."""
    clauses = (b"@@session.%b = %b" % (name, saved.settings[name]) for name in names)
    return [b"@@session.last_insert_id = %d" % int(saved.identity[2] or 0), *clauses]


async def read_login_names(server: Channel) -> bytes:
    """Return the clause of SET for the character sets of a connection that has just logged in.

    The number that the client has sent will not do: a server replaces one that it does not know,
    and MariaDB accepts only a default collation's number as a character set.
    """
    names = (b"@@session.character_set_client", b"@@session.collation_connection")
    charset, collation = (each or b"" for each in await state.values(server, names))
    is_own = collation.startswith(charset + b"_")
    return b"NAMES " + quoted(charset) + (b" COLLATE " + quoted(collation) if is_own else b"")


async def restore_state(server: Channel, saved: State, engine: str, login_names: bytes) -> Result:
    """Restore and check the state. Return the result of the check, which is a query for one row."""
    character_sets = login_names if saved.character_sets == AS_AT_LOGIN else saved.character_sets
    names = list(saved.variables)
    commands = [query(_UTF8), query(_set_role(saved, engine)), *_use(saved.database)]
    if names:
        commands += map(
            query, (state.set_variables(saved.variables), state.select_variables(names))
        )
    check = state.select([*(b"@@session." + name for name in saved.settings), *state.IDENTITY])
    others = _clauses(saved, (name for name in saved.settings if name not in CHARACTER_SETS))
    try:
        assignment = query(b"SET " + b", ".join([character_sets, *others]))
        *results, _, checked = await server.run_all([*commands, assignment, query(check)])
        if not _differences(saved, results[-1], checked):
            return checked
    except ServerError as error:
        if error.code not in (_RESTRICTED, *TIMED_OUT):
            raise
    results = await _restore_stepwise(
        server, saved, [*commands, query(b"SET " + character_sets)], engine
    )
    checked = await server.query(check)
    for name in _differences(saved, results[-1], checked):
        raise Unmovable(Ended.STATE_REFUSED, f"that server gave it another {name}")
    return checked


def _differences(saved: State, variables: Result, checked: Result) -> list[str]:
    """Name what differs from the saved state.

    `variables` has the user variables, and `checked` has the settings followed by the identity.
    """
    count, names = len(saved.settings), list(saved.variables)
    settings = state.decode_settings(list(saved.settings), checked.rows[0][:count])
    values = state.decode_variables(names, variables) if names else {}
    pairs = zip(_IDENTITY_NAMES, saved.identity, checked.rows[0][count:], strict=True)
    return [
        *(name.decode() for name in state.differences(saved.settings, settings)),
        *("@" + n.decode(errors="replace") for n in names if values[n] != saved.variables[n]),
        *(name for name, wanted, actual in pairs if wanted != actual),
    ]


async def _restore_stepwise(
    server: Channel, saved: State, commands: list[bytes], engine: str
) -> list[Result]:
    """Restore the state after the single batch has failed, and return the results of `commands`.

    Only the variables that differ are assigned, since some need a privilege. The session's time
    limit is lifted meanwhile.
    """
    limit = state.time_limit_of(engine)
    await server.query(b"SET @@session.%b = 0" % limit)
    *results, _ = await server.run_all(commands)
    actual = await state.read_settings(server, list(saved.settings))
    needed = {*state.differences(saved.settings, actual), limit, b"sql_big_selects"}
    clauses = _clauses(saved, (name for name in saved.settings if name in needed))
    await server.query(b", ".join([b"SET @@session.%b = DEFAULT" % limit, *clauses]))
    return results


async def prepare(server: Channel, statements: Statements, statement: Statement) -> None:
    """Prepare one statement of the binary protocol, and record its ID on this server."""
    statement.server_id, column_count = await server.prepare(statement.text or b"")
    statement.has_other_columns |= column_count != statement.column_count
    statement.column_count = column_count
    # The new server has not seen the parameter types, which a client may send only once.
    statement.lacks_types = True
    statements.postponed.discard(statement)


async def _prepare_all(
    server: Channel, statements: Statements, chosen: Iterable[Statement]
) -> None:
    """Prepare `chosen`. Only the failure of a statement that PREPARE has named ends the session.

    A driver's cache may hold statements that are no longer valid, and that it never uses again.
    """
    named = {statement: name for name, statement in statements.by_name.items()}
    for statement in chosen:
        if statement not in named:
            with suppress(ServerError):
                await prepare(server, statements, statement)
            continue
        try:
            await server.query(statement.text or b"")
        except ServerError as error:
            name = named[statement].decode(errors="replace")
            raise Unmovable(Ended.STATEMENT, f"PREPARE {name} now fails: {error}") from None


async def prepare_in_former_contexts(
    server: Channel, statements: Statements, saved: State | None, origin: Origin, login_names: bytes
) -> None:
    """Carry out step 2, and postpone the statements of the present context.

    Call this first on a new connection. It leaves the variables as the login has set them.
    """
    groups: dict[Context, list[Statement]] = {}
    statements.postponed.clear()
    for statement in statements:
        statement.server_id = 0
        if statement.text is not None and statement.context == statements.context:
            statements.postponed.add(statement)
        elif statement.text is not None and statement.context.is_known:
            groups.setdefault(statement.context, []).append(statement)
    if groups and saved is not None:
        await server.run_all([query(_UTF8), query(_set_role(saved, origin.engine))])
    for context in sorted(groups, key=lambda each: each.database):
        clauses = [clause for _, clause in context.clauses if isinstance(clause, bytes)]
        await server.run_all([query(_UTF8), *_use(context.database)])
        for clause in clauses:
            await server.query(b"SET " + (login_names if clause == AS_AT_LOGIN else clause))
        await _prepare_all(server, statements, groups[context])
        defaults = (
            b"@@session.%b = DEFAULT" % name for name, _ in context.clauses if name != NAMES
        )
        await server.query(b", ".join([_UTF8, *defaults]))
    if groups and saved is None:
        await server.run_all([*_use(origin.database), query(b"SET " + login_names)])


async def prepare_in_present_context(
    server: Channel, statements: Statements, *, is_all: bool
) -> bool:
    """Prepare those that cannot wait for their next use, and return whether there are any.

    These are the named statements, which stored code can execute, and those that read a value such
    as ROW_COUNT(), which preparing them later could change.

    With `is_all`, every postponed statement is prepared.
    """
    named = set(statements.by_name.values())
    urgent = [
        s for s in statements.postponed if is_all or s in named or (s.request and s.request.asks)
    ]
    statements.postponed -= named
    await _prepare_all(server, statements, urgent)
    return bool(urgent)


def found_rows_query(count: int, engine: str) -> bytes:
    """Return a query that leaves this FOUND_ROWS(). It uses a table, and so clears the warnings."""
    if count <= 1:
        return state.unlimited(b"SELECT 1 FROM (SELECT 1) t LIMIT %d" % count, engine)
    tables = b", ".join(b"%b t%d" % (_DIGITS, n) for n in range(len(str(count))))
    return state.unlimited(b"SELECT 1 FROM %b LIMIT %d, 1" % (tables, count - 1), engine)
