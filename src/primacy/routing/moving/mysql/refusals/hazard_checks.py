"""Decides whether a request's hazards are real, and words the refusal.

The questions go to the session's own server connection, so they see its temporary tables and have
its rights. If the server cannot answer, as for a table that does not exist, the request passes.

The router holds the request meanwhile. A question is `SHOW COLUMNS`, `SHOW CREATE TABLE`, a
`SELECT` of at most one row, or a variable's session and global values. Queries and writes are never
held for this.
"""

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol, assert_never

from primacy.routing.moving.mysql import packets, state
from primacy.routing.moving.mysql.assignments import Assignment
from primacy.routing.moving.mysql.channel import TIMED_OUT, Channel, ServerError, query
from primacy.routing.moving.mysql.code import folded, quoted
from primacy.routing.moving.mysql.effects import Possible, Trait
from primacy.routing.moving.mysql.facts import Facts
from primacy.routing.moving.mysql.hazards import (
    UNLOGGED_SETTINGS,
    Hazard,
    Kind,
    code_of,
    spelled,
)
from primacy.routing.moving.mysql.refusals.hazard_watch import HazardWatch
from primacy.routing.moving.mysql.sql_text import Request
from primacy.routing.moving.mysql.stored_code import Inventory
from primacy.sqlwire.volatile_defaults import TableName

INTERRUPTED = (1205, 1213, 1317, *TIMED_OUT)
"""After a lock timeout, a deadlock or a KILL, the client gets the error instead of an answer."""

_ALLOW = ' To allow it, set router.unreplicated_writes = "refuse" or "allow".'
_REASONS = {
    Kind.ROW_ORDER: "{table} has no primary key, so each node has its rows in another order and"
    " would get another result. Create a new table with the change, fill it with INSERT ... SELECT,"
    " and swap the two with RENAME TABLE.",
    Kind.TEMPORARY: "{table} is a temporary table, which the replicas do not have. Instead of LIKE,"
    " write its definition out. Instead of RENAME TABLE, use ALTER TABLE ... RENAME TO.",
    Kind.SETTINGS: "the replicas would run this statement without the session's value of {name}."
    " Run SET {name} = DEFAULT first. If you need the value, put it in [{engine}.settings].",
    Kind.NEEDS_KEY: "replicas cannot find the rows of a table that has no primary key, but a"
    " spatial index or a volatile virtual column. Give {table} a primary key, first or in this"
    " statement.",
    Kind.WRITING_FUNCTION: "{name} writes, and if CREATE TABLE ... SELECT failed, those rows would"
    " stay on the primary alone. Create the table first, and fill it with INSERT ... SELECT.",
    Kind.DIRECTORY: "replicas and backups need every table in the data directory. Leave DATA"
    " DIRECTORY out.",
    Kind.TABLESPACE: "discarding or importing a tablespace stops the replicas. Empty the table with"
    " TRUNCATE, and load its rows from a dump.",
    Kind.OWN_ROLE: "the replicas would not know who CURRENT_USER or CURRENT_ROLE is in a statement"
    " that grants or revokes a role. Write the name of the account or role.",
}
_KEYLESS_XA = (
    "{table} has no primary key, so the replicas could wait for this prepared transaction for ever."
    " Roll it back and give the table a primary key, or use XA COMMIT ... ONE PHASE."
)
_SWITCHES = {b"on": b"1", b"true": b"1", b"off": b"0", b"false": b"0", b"null": b""}


class SessionKnowledge(Protocol):
    """What `Commands` has learned from the session's earlier requests."""

    facts: Facts
    status: int
    """The status flags of the server's last answer."""


class HazardChecks:
    """The examination of one request. Raises `ServerError` with a code of `INTERRUPTED`."""

    def __init__(
        self,
        server: Channel,
        commands: SessionKnowledge,
        watch: HazardWatch,
        read_inventory: Callable[[], Awaitable[Inventory]],
    ) -> None:
        self._server, self._commands, self._watch = server, commands, watch
        self._read_inventory = read_inventory
        self._facts = commands.facts

    async def refusal(self, request: Request) -> str:
        """Return why the request is refused, or nothing."""
        would_begin = await self._would_begin_transaction()
        try:
            reason = await self._of_hazards(request) or await self._of_xa(request)
        finally:
            if would_begin:  # Otherwise the questions would keep their locks.
                await self._rows(b"ROLLBACK AND NO CHAIN NO RELEASE")
        return reason and f"primacy: {reason}{_ALLOW}"

    async def _would_begin_transaction(self) -> bool:
        """After an error, the router only assumes that a transaction is open. A ping tells."""
        if self._commands.status & packets.AUTOCOMMIT:
            return False
        (answer,) = await self._server.run_all([bytes([packets.Command.PING])])
        return not answer.status & packets.IN_TRANSACTION

    async def _of_hazards(self, request: Request) -> str:
        for hazard in self._watch.open_hazards(request):
            if cause := hazard.is_certain or await self._cause(hazard):
                table, engine = _shown(hazard.table), self._facts.origin.engine
                return _REASONS[hazard.kind].format(table=table, name=cause, engine=engine)
        return ""

    async def _cause(self, hazard: Hazard) -> str | bool:
        """Return whether the hazard is real, or the name of what makes it so."""
        table = _quoted(hazard.table)
        match hazard.kind:
            case Kind.ROW_ORDER:
                return await self._lacks_key(table) and await self._has_order(table, hazard.column)
            case Kind.NEEDS_KEY:
                return await self._lacks_key(table)
            case Kind.TEMPORARY:
                return (await self._definition(table)).startswith(b"CREATE TEMPORARY")
            case Kind.SETTINGS:
                return await self._differing_setting(hazard)
            case Kind.WRITING_FUNCTION:
                return await self._writing_code(hazard)
            case Kind.DIRECTORY | Kind.TABLESPACE | Kind.OWN_ROLE | Kind.DROPPED_KEY:
                return hazard.is_certain
            case _:
                assert_never(hazard.kind)

    async def _of_xa(self, request: Request) -> str:
        """The server answers no question between XA END and XA PREPARE, so the watch remembers."""
        watch = self._watch
        for table in watch.unexamined_tables(request):
            if await self._lacks_key(bytes(table)):
                watch.on_keyless(table, is_risky=await self._lets_others_pass(bytes(table)))
            else:
                watch.on_keyed(table)
        keyless = watch.keyless_in_prepared(request)
        return _KEYLESS_XA.format(table=keyless) if keyless else ""

    async def _lets_others_pass(self, table: bytes) -> bool:
        """Whether another writer can avoid locked rows that a replica's search for its row meets.

        Under REPEATABLE READ, that takes another index than the one that the replica chooses.
        """
        is_mariadb = self._facts.origin.engine == "mariadb"
        variable = b"@@tx_isolation" if is_mariadb else b"@@transaction_isolation"
        level = await self._rows(state.select([variable]))
        if level and (level[0][0] or b"").startswith(b"READ"):
            return True
        return len(await self._rows(b"SHOW INDEX FROM %b WHERE Seq_in_index = 1" % table) or ()) > 1

    async def _rows(self, text: bytes) -> list[list[bytes | None]] | None:
        try:
            return (await self._server.run_all([query(text)]))[0].rows
        except ServerError as error:
            if error.code in INTERRUPTED:
                raise
            return None

    async def _definition(self, table: bytes) -> bytes:
        rows = await self._rows(b"SHOW CREATE TABLE " + table) if table else None
        return (rows and rows[0][1]) or b""

    async def _lacks_key(self, table: bytes) -> bool:
        """The server also shows a unique key on NOT NULL columns as PRI, and stores rows by it."""
        columns = await self._rows(b"SHOW COLUMNS FROM %b WHERE `Key` = 'PRI'" % table)
        return columns == [] and (await self._definition(table)).startswith(b"CREATE TABLE")

    async def _has_order(self, table: bytes, column: str) -> bool:
        """An account that may not read the table cannot show that it has fewer than two rows."""
        if await self._rows(b"SELECT 1 FROM %b LIMIT 1, 1" % table) == []:
            return False
        name = quoted(column.encode("latin-1"))
        unnumbered = b"SELECT 1 FROM %b WHERE %b IS NULL OR %b = 0 LIMIT 1" % (table, name, name)
        return not column or await self._rows(unnumbered) != []

    async def _differing_setting(self, hazard: Hazard) -> str:
        assigned = {each.name: each for each in hazard.assignments}
        for name in self._watch.settings_for(hazard):
            if not await self._differs(name, assigned.get(name)):
                continue
            definition = await self._definition(_quoted(hazard.table))
            if definition.startswith(b"CREATE TEMPORARY"):
                return ""
            syntax = self._facts.reader(self._commands.status).syntax
            words = hazard.words + spelled(code_of(definition, syntax))
            if re.search(UNLOGGED_SETTINGS[name].feature, words):
                return name.decode()
        return ""

    async def _differs(self, name: bytes, assignment: Assignment | None) -> bool:
        """A value that the same request computes cannot be known, and counts as another."""
        rows = await self._rows(state.select([b"@@global." + name, b"@@session." + name]))
        if not rows or (assignment and assignment.word == b"default"):
            return False
        usual, own = rows[0]
        return _plain(usual) != _plain(assignment.word if assignment else own)

    async def _writing_code(self, hazard: Hazard) -> str:
        possible = Possible(names={*hazard.names, folded(self._facts.database)})
        with suppress(ConnectionError):
            reached = (await self._read_inventory()).reach(possible).code
            return next((it.label for it in reached if Trait.WRITES in it.effects.traits), "")
        return ""


def _plain(value: bytes | None) -> bytes:
    text = (value or b"").lower()
    return _SWITCHES.get(text, text)


def _quoted(table: TableName | None) -> bytes:
    return table.quoted.encode("latin-1") if table else b""


def _shown(table: TableName | None) -> str:
    return str(table or "").encode("latin-1").decode(errors="replace")
