"""Decides whether a request's hazards are real, and words the refusal.

A *hazard* (`../hazards.py`) is a condition under which a statement would have another effect on a
replica. The `HazardWatch` rules some out from what the session has done before.

The questions go to the session's own server connection, so they see its temporary tables and have
its rights. If the server cannot answer, as for a table that does not exist, the request passes.

The router holds the request meanwhile. A question is `SHOW COLUMNS`, `SHOW CREATE TABLE`, a
`SELECT` of at most one row, a variable's value, or a probe of a column's literals. Queries and
writes are never held for this.

Without a key, a primary stores rows in the order of their inserts, and a replica in that of their
commits. A statement that numbers them may pass after a `Sorting`, which gives all nodes one order.
That is certain only if rows that the sort takes for equal are identical, so this is asked first.

A hazard has a `kind`, which `_REASONS` explains, and often a table. It `is_certain` if the
statement's text alone proves it. A request's `steps` are its statements. A *volatile default* is
one such as `UUID()`, for which each node computes other values. The *inventory* is the server's
stored code.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple, Protocol, assert_never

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
from primacy.sqlwire.column_literals import probe_of
from primacy.sqlwire.volatile_defaults import EMPTY_MARK, TableName

INTERRUPTED = (1205, 1213, 1317, *TIMED_OUT)
"""After a lock timeout, a deadlock or a KILL, the client gets the error instead of an answer."""

_ALLOW = ' To allow it, set router.unreplicated_writes = "refuse" or "allow".'
_UNEDITABLE = " If you cannot edit the script, run it on a scratch server and load a dump of that."
_UNORDERED = (
    "{table} has no primary key, so each node has its rows in another order and would get another"
    " result. Give it a unique key on NOT NULL columns first, which may be invisible."
)
_REASONS = {
    Kind.ROW_ORDER: _UNORDERED + " The router sorts them only for a single statement, with the"
    " LOCK TABLES privilege, and if no different rows sort as equal.",
    Kind.DUPLICATES: _UNORDERED,
    Kind.CHARACTER_SET: "the replicas would misread the names, defaults and comments of the new"
    " table that are not ASCII, because this session uses {name}. Connect with the character set"
    " utf8mb4, as with --default-character-set=utf8mb4, and repeat this statement.",
    Kind.LITERALS: "the replicas would get ? for each emoji, and each byte that is not UTF-8, in"
    " the defaults and members of the new table. Create it first, as with CREATE TABLE ... LIKE,"
    " and fill it with INSERT ... SELECT. Or remove them from the source until this has run.",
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
"""The words that SET accepts, with the values that the server then shows."""
_DESCRIPTION = b"CONCAT_WS('', `Field`, `Type`, `Default`, `Comment`)"
_IS_NOT_ASCII = b"HEX(%b) <> HEX(CONVERT(%b USING ascii))" % (_DESCRIPTION, _DESCRIPTION)
_UNSORTABLE = re.compile(rb"json|vector|geom|(multi)?(point|linestring|polygon)")
_LARGE = re.compile(rb"\w*(text|blob)")
_STRING = re.compile(rb"\w*(text|blob|char|binary)")
_SORTED_CHARS = 100
"""A sort compares at least this much of a string, which `max_sort_length` limits."""


class Sorting(NamedTuple):
    """What has to run before the request, with no write to the table until the request is over."""

    table: bytes
    statement: bytes
    refusal: str
    """The answer if that fails."""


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
        self.sorting: Sorting | None = None
        """The condition on which `refusal` has let the request pass, if any."""

    async def refusal(self, request: Request) -> str:
        """Return why the request is refused, or nothing."""
        async with self._asking():
            reason = await self._of_hazards(request) or await self._of_xa(request)
        return reason and f"primacy: {reason}{_ALLOW}"

    async def fills_no_rows(self, request: Request) -> bool:
        """Whether the tables that get a volatile default are temporary, new or empty.

        An agent learns that a table was empty from a statement in the log that changes nothing.
        That waits for open transactions, so the question is repeated after it. A row that is
        inserted later appears in the log, where the agent sees it.
        """
        may_add_rows = request.effects.names & {b"select", b"values", b"rename", b"partition"}
        if may_add_rows or any(it.kind not in (b"create", b"alter") for it in request.steps):
            return False
        tables = {_quoted(each) for step in request.steps for each in step.volatile_tables}
        async with self._asking():
            for table in sorted(tables):
                first_row = b"SELECT 1 FROM %b LIMIT 1" % table
                if (await self._definition(table)).startswith(b"CREATE TABLE"):
                    for text in (first_row, b"ALTER TABLE %b %b" % (table, EMPTY_MARK), first_row):
                        if await self._rows(text) != []:
                            return False
        return True

    @asynccontextmanager
    async def _asking(self) -> AsyncIterator[None]:
        """Roll back afterwards if the questions in this context have begun a transaction."""
        would_begin = await self._would_begin_transaction()
        try:
            yield
        finally:
            if would_begin:  # Otherwise the questions would keep their locks.
                await self._rows(b"ROLLBACK AND NO CHAIN NO RELEASE")

    async def _would_begin_transaction(self) -> bool:
        """Whether autocommit is off and no transaction is open.

        This takes a ping, because after an error the router only assumes that one is open.
        """
        if self._commands.status & packets.AUTOCOMMIT:
            return False
        (answer,) = await self._server.run_all([bytes([packets.Command.PING])])
        return not answer.status & packets.IN_TRANSACTION

    async def _of_hazards(self, request: Request) -> str:
        """Return the reason for the first real hazard, or "" if the request may pass.

        A hazard that a sort can cure does not count, and sets `sorting` instead.
        """
        for hazard in self._watch.open_hazards(request):
            if cause := hazard.is_certain or await self._cause(hazard):
                table, engine = _shown(hazard.table), self._facts.origin.engine
                reason = _REASONS[hazard.kind].format(table=table, name=cause, engine=engine)
                reason += _UNEDITABLE
                # A lock on one table would keep the request's other statements from theirs.
                is_alone = len(request.steps) == 1 and request.steps[0].kind == b"alter"
                name = _quoted(hazard.table)
                is_sortable = hazard.kind is Kind.ROW_ORDER and is_alone
                if not (is_sortable and (order := await self._total_order(name))):
                    return reason
                if own_order := self._watch.own_orders.get(hazard.table):
                    order = b"%b, %b" % (own_order.encode("latin-1"), order)
                sort = b"ALTER TABLE %b ORDER BY %b" % (name, order)
                self.sorting = Sorting(name, sort, f"primacy: {reason}{_ALLOW}")
        return ""

    async def _total_order(self, table: bytes) -> bytes:
        """Return the columns by which all nodes would sort the rows alike, or nothing.

        Large columns are used only if the others do not suffice, since they can fill MySQL's sort
        buffer.
        """
        for setting in (b"max_sort_length", b"sort_buffer_size"):
            if await self._differs(setting, None):
                return b""
        # MySQL keeps to the sorted order only with one thread. MariaDB lacks this variable.
        threads = await self._rows(state.select([b"@@global.innodb_parallel_read_threads"]))
        if threads not in (None, [[b"1"]]):
            return b""
        stored = b"SHOW COLUMNS FROM %b WHERE `Extra` NOT LIKE 'VIRTUAL%%'" % table
        types = {quoted(it[0] or b""): it[1] or b"" for it in await self._rows(stored) or ()}
        # A fingerprint of the whole row. Rows that sort as equal must all have the same one.
        row = b"CONCAT(%b)" % b", ".join(
            b"IFNULL(SHA2(CAST(%b AS BINARY), 224), 'N')" % each for each in types
        )
        sortable = [each for each in types if not _UNSORTABLE.match(types[each])]
        for columns in ([each for each in sortable if not _LARGE.match(types[each])], sortable):
            groups = b", ".join(
                b"LEFT(%b, %d)" % (each, _SORTED_CHARS) if _STRING.match(types[each]) else each
                for each in columns
            )
            ties = b"SELECT 1 FROM %b GROUP BY %b HAVING MIN(%b) <> MAX(%b) LIMIT 1"
            if columns and await self._rows(ties % (table, groups, row, row)) == []:
                return b", ".join(columns)
        return b""

    async def _cause(self, hazard: Hazard) -> str | bool:
        """Return whether the hazard is real, or the name of what makes it so."""
        table = _quoted(hazard.table)
        match hazard.kind:
            case Kind.ROW_ORDER | Kind.DUPLICATES:
                return await self._lacks_key(table) and await self._has_order(table, hazard.column)
            case Kind.NEEDS_KEY:
                return await self._lacks_key(table)
            case Kind.TEMPORARY:
                return (await self._definition(table)).startswith(b"CREATE TEMPORARY")
            case Kind.SETTINGS:
                return await self._differing_setting(hazard)
            case Kind.WRITING_FUNCTION:
                return await self._writing_code(hazard)
            case Kind.CHARACTER_SET:
                return await self._misreading_character_set(hazard)
            case Kind.LITERALS:
                return await self._loses_literals(hazard)
            case Kind.DIRECTORY | Kind.TABLESPACE | Kind.OWN_ROLE:
                return hazard.is_certain
            case Kind.SAME_ORDER | Kind.OWN_ORDER:
                return False
            case _:
                assert_never(hazard.kind)

    async def _of_xa(self, request: Request) -> str:
        """Return why an XA PREPARE is refused, or an empty string.

        The server answers no question between XA END and XA PREPARE, so the tables are examined
        before XA END, and the watch remembers the result.
        """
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
        """Return a query's rows, or None if it fails. Callers tell that from an empty list."""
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
        """Whether this is a permanent table without a primary key.

        The server also shows a unique key on NOT NULL columns as PRI, and stores rows by it.
        """
        columns = await self._rows(b"SHOW COLUMNS FROM %b WHERE `Key` = 'PRI'" % table)
        return columns == [] and (await self._definition(table)).startswith(b"CREATE TABLE")

    async def _has_order(self, table: bytes, column: str) -> bool:
        """Whether the order of the rows matters: there are several, and some need a number.

        An account that may not read the table cannot show otherwise, so the answer is then True.
        """
        if await self._rows(b"SELECT 1 FROM %b LIMIT 1, 1" % table) == []:
            return False
        name = quoted(column.encode("latin-1"))
        unnumbered = b"SELECT 1 FROM %b WHERE %b IS NULL OR %b = 0 LIMIT 1" % (table, name, name)
        return not column or await self._rows(unnumbered) != []

    async def _copied_columns(self, hazard: Hazard, condition: bytes) -> list[list[bytes]]:
        """Return the name, type and default of the selected columns that meet a condition."""
        question = b"SHOW FULL COLUMNS FROM %b WHERE %b" % (_quoted(hazard.table), condition)
        # In SHOW FULL COLUMNS, these are the positions of `Field`, `Type` and `Default`.
        columns = ([it[at] or b"" for at in (0, 1, 5)] for it in await self._rows(question) or ())
        return [each for each in columns if hazard.names & {b"*", folded(each[0])}]

    async def _misreading_character_set(self, hazard: Hazard) -> str:
        """Return the session's character set if replicas would misread a definition, or "".

        A hazard without a table stands for the statement's own text.
        """
        answer = await self._rows(state.select([b"@@character_set_client"]))
        name = ((answer and answer[0][0]) or b"utf8").decode()
        if name.startswith("utf8"):
            return ""
        return name if not hazard.table or await self._copied_columns(hazard, _IS_NOT_ASCII) else ""

    async def _loses_literals(self, hazard: Hazard) -> bool:
        """Whether a description has more question marks than the values that it describes.

        MySQL logs such a default in hexadecimal. An account that may not create the temporary table
        of a probe cannot show that the question marks are real.
        """
        is_mariadb = self._facts.origin.engine == "mariadb"
        described = b"CONCAT_WS('', `Type`, `Default`)" if is_mariadb else b"`Type`"
        schema, table = (TableName("", each).quoted for each in hazard.table or ("", ""))
        for name, declared, default in await self._copied_columns(
            hazard, b"LOCATE('?', %b)" % described
        ):
            column, has_default = quoted(name).decode("latin-1"), b"?" in default
            probe = probe_of(
                schema, table, column, declared.decode("latin-1"), has_default=has_default
            )
            create, *others = (each.encode("latin-1") for each in probe)
            if await self._rows(create) is None:
                return True
            # The server counts the probe's table, which must not be taken for the client's.
            self._facts.explained[b"create_temporary_table"] += 1
            # Of the probe's remaining statements, only the second returns the values.
            _, values, _ = [await self._rows(each) for each in others]
            if sum((it[0] or b"").count(b"?") for it in values or ()) < (declared + default).count(
                b"?"
            ):
                return True
        return False

    async def _differing_setting(self, hazard: Hazard) -> str:
        """Return an unlogged variable whose session value would change the result, or ""."""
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
        """Whether a variable's value in the session, after `assignment`, is not the global one.

        A value that the same request computes cannot be known, and counts as different.
        """
        rows = await self._rows(state.select([b"@@global." + name, b"@@session." + name]))
        if not rows or (assignment and assignment.word == b"default"):
            return False
        usual, own = rows[0]
        return _plain(usual) != _plain(assignment.word if assignment else own)

    async def _writing_code(self, hazard: Hazard) -> str:
        """Return the label of stored code that the statement can reach and that writes, or ""."""
        possible = Possible(names={*hazard.names, folded(self._facts.database)})
        with suppress(ConnectionError):
            reached = (await self._read_inventory()).reach(possible).code
            return next((it.label for it in reached if Trait.WRITES in it.effects.traits), "")
        return ""


def _plain(value: bytes | None) -> bytes:
    """Normalise a variable's value, so that ON and 1 compare as equal."""
    text = (value or b"").lower()
    return _SWITCHES.get(text, text)


def _quoted(table: TableName | None) -> bytes:
    return table.quoted.encode("latin-1") if table else b""


def _shown(table: TableName | None) -> str:
    return str(table or "").encode("latin-1").decode(errors="replace")
