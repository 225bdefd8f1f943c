"""What one client sees as its database: statements, cursors and transaction blocks.

Cursors and prepared statements are kept here and not on a shard, so they can span shards and
outlast a switchover.

`execute` sends transaction control and settings to `Blocks`, answers the statements in `_commands`
itself, and gives all others to the `Runner`. A cursor is a *portal*, as in PostgreSQL's protocol: a
statement whose rows are handed out in parts. Throughout, `found` is the statement's top-level
tokens, and `bind` has its parameters and result formats.

A whole parenthesized part is one token, of the kind `group`: `EXECUTE p (1, 2)` has three tokens.
`outline` joins tokens into a text for matching, with keywords in upper case and a space after each.

The `executor` has the client's sessions with the shards. A *held* cursor is one declared WITH HOLD.
An `Output` has the command's tag, and then any rows and their description.
"""

import re
from collections.abc import Callable

from primacy.gateway.postgresql import encoding
from primacy.gateway.postgresql.blocks import BLOCK_WORDS, ENDING_WORDS, Blocks
from primacy.gateway.postgresql.errors import SqlError, move_position
from primacy.gateway.postgresql.executor import GatewayExecutor
from primacy.gateway.postgresql.output import ALL_ROWS, Named, Output, Portal, spooled
from primacy.gateway.postgresql.runner import Runner
from primacy.gateway.postgresql.text import ENGINE, QUERY_WORDS, Signature, Statement, outline
from primacy.routing.pgwire import queries
from primacy.routing.pgwire.queries import Bind
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import find, identifier, split_list, syntax_error, top_level
from primacy.sharding.sessions.qualified import qualified
from primacy.sqlwire.lexer import Token

NO_VALUES = Bind(b"", b"", (), (), ())
"""A Bind without names, parameters or result formats."""

_FETCH = re.compile(r"\w+ (?:NEXT |FORWARD |(?:FORWARD )?(?:\+ )?(ALL|[0-9]+) )?(?:FROM |IN )?")
"""The forward forms of FETCH and MOVE, up to the cursor's name. It captures ALL or a count."""


class Database:
    def __init__(
        self, connect: Callable[[str | None], GatewayExecutor], send: Callable[[bytes], None]
    ) -> None:
        """`connect` takes a password, or None at first. `send` writes to the client."""
        # The codes are the SQLSTATEs for a missing name and for a duplicate one.
        self.statements = Named[Statement]("prepared statement", "26000", "42P05")
        self.portals = Named[Portal]("cursor", "34000", "42P03")
        self._connect = connect
        self._send = send
        self._commands: dict[str, Callable[[Statement, list[Token], Bind | None], Output]] = {
            "PREPARE": self._prepare,
            "EXECUTE": self._execute_prepared,
            "DEALLOCATE": self._deallocate,
            "DECLARE": self._declare,
            "FETCH": self._fetch,
            "MOVE": self._fetch,
            "CLOSE": self._close,
            "DISCARD": self._discard,
            "UNLISTEN": lambda *_: Output(b"UNLISTEN"),  # LISTEN is refused.
        }
        self._open()

    def _open(self, password: str | None = None) -> None:
        self.executor = self._connect(password)
        self.blocks = Blocks(self.executor, self._send, self.end_portals)
        self._runner = Runner(self.executor)

    def close(self) -> None:
        for portal in self.portals.items.values():
            portal.close()
        self.executor.close()

    def close_portal(self, name: bytes) -> None:
        if (portal := self.portals.remove(name)) is not None and not portal.is_finished:
            portal.close()
            self.discard_unwanted_rows()

    def end_portals(self, *, is_rollback: bool) -> None:
        """Close the cursors at the end of a transaction, except held ones that have committed."""
        for name, portal in list(self.portals.items.items()):
            # A held cursor that has survived one commit also survives later rollbacks.
            portal.is_committed |= portal.is_held and not is_rollback
            if not portal.is_committed:
                self.close_portal(name)

    def discard_unwanted_rows(self) -> None:
        """Let the shards finish the queries whose results were closed, and end the snapshot."""
        for session in self.executor.sessions.values():
            session.discard_unwanted_rows()
        self.executor.end_query()

    def describe(self, statement: Statement) -> Signature:
        """Find a statement's parameter types and result columns, and keep them in it."""
        verb = statement.verb
        if verb not in ENDING_WORDS:
            self.blocks.check_not_failed()
        if verb == "DECLARE":
            # DECLARE has the parameters of its query, but returns no rows.
            query = _query_of(statement, top_level(statement.sql, ENGINE))
            statement.signature = Signature(self._runner.describe(query).types)
        elif verb in ("EXECUTE", "FETCH"):
            # These return another statement's columns. `declared` has the parameter types that the
            # client has given.
            found = top_level(statement.sql, ENGINE)
            source = self._source(verb, found)
            statement.signature = Signature(statement.declared, source.fields)
        elif verb in ENDING_WORDS:
            # COMMIT and ROLLBACK have no columns, and must work in a failed transaction too.
            statement.signature = Signature(statement.declared)
        else:
            statement.signature = self._runner.describe(statement)
        return statement.signature

    def _source(self, verb: str, found: list[Token]) -> Statement:
        """Return the statement whose rows an EXECUTE or a FETCH returns."""
        if verb == "FETCH":
            return self.portals.find(_name(found, -1)).statement
        return self.statements.find(_name(found, 1))

    def execute(self, statement: Statement, bind: Bind | None) -> Output:
        """Run any statement but COPY. `bind` is None for a simple query."""
        verb = statement.verb
        blocks = self.blocks
        # End the snapshot of an earlier query whose rows have not all been read.
        if self.executor.open_query is not None:
            self.executor.end_query()
        if verb in BLOCK_WORDS:
            return Output(blocks.execute(statement))
        if blocks.is_open:
            blocks.check_not_failed()
        if verb in ("SET", "RESET"):
            return Output(blocks.set(statement))
        if (command := self._commands.get(verb)) is not None:
            return command(statement, top_level(statement.sql, ENGINE), bind)
        if blocks.is_open:
            # This gives a read-only REPEATABLE READ block its snapshot of all shards.
            blocks.before_statement()
        return self._runner.execute(statement, bind)

    def execute_inner(self, statement: Statement, bind: Bind = NO_VALUES) -> Output:
        """Run a statement that is part of another one, such as the query of a cursor.

        An error loses its position, which would not match the text that the client has sent.
        """
        try:
            self.describe(statement)
            return self.execute(statement, bind)
        except Exception as error:
            move_position(error, None)
            raise

    # Prepared statements.

    def _prepare(self, statement: Statement, found: list[Token], _bind: Bind | None) -> Output:
        """Run `PREPARE name [(types)] AS statement`, in which the types are token 2."""
        text = prepared_text(statement, found)
        type_names = split_list(found[2].text[1:-1], ENGINE) if found[2].kind == "group" else []
        # The first shard turns the types' names into OIDs. `qualified` adds `pg_catalog.` to the
        # names in a query, so that the client's search path cannot change its meaning.
        sql = qualified("SELECT n::regtype::oid FROM unnest(%s::text[]) n")
        first = self.executor.sessions.map.first_shard
        rows = self.executor.ask(first, sql, [type_names]).rows if type_names else []
        types = [oid for (oid,) in rows]
        # `is_named` says that the statement is worth preparing on the shards too.
        inner = Statement(text, tuple(types), is_named=True)
        if inner.verb not in (*QUERY_WORDS, "INSERT", "UPDATE", "DELETE", "MERGE"):
            raise syntax_error(f"{inner.verb} cannot be prepared")
        self.describe(inner)
        self.statements.add(_name(found, 1), inner, len(inner.sql))
        return Output(b"PREPARE")

    def _execute_prepared(self, _: Statement, found: list[Token], bind: Bind | None) -> Output:
        """Run `EXECUTE name [(arguments)]`, in which the arguments are token 2."""
        prepared = self.statements.find(_name(found, 1))
        # Nothing but the arguments may follow the name. A Parse message can prepare any statement,
        # but COPY and those in `_commands`, such as another EXECUTE, cannot be run this way.
        if (
            len(found) > 3
            or (found[2:] and found[2].kind != "group")
            or prepared.verb in (*self._commands, "COPY")
        ):
            raise syntax_error("expected EXECUTE name (arguments)")
        signature = self.describe(prepared)
        arguments = split_list(found[2].text[1:-1], ENGINE) if found[2:] else []
        if len(arguments) != len(signature.types):
            raise SqlError("42601", "wrong number of parameters for prepared statement")
        formats = bind.result_formats if bind else ()
        values = self._evaluated(arguments, signature.types) if arguments else ()
        # This Bind has no portal or statement name, and its parameters are all in text format.
        output = self.execute_inner(prepared, Bind(b"", b"", (), values, formats))
        if signature.fields is not None:
            output.description = queries.row_description(signature.fields)
        return output

    def _evaluated(self, arguments: list[str], types: tuple[int, ...]) -> queries.Values:
        """Evaluate the arguments of EXECUTE, and return them as parameters in text."""
        # Look up the types' names, and then run a query such as `SELECT CAST(1 + 1 AS integer)`.
        sql = qualified("SELECT format_type(t, -1) FROM unnest(%s::oid[]) t")
        names = self.executor.ask(self.executor.sessions.map.first_shard, sql, [types]).rows
        casts = (f"CAST({a} AS {name})" for a, (name,) in zip(arguments, names, strict=True))
        chunks = self.execute_inner(Statement(f"SELECT {', '.join(casts)}")).chunks or ()
        if len(rows := queries.decode_rows(b"".join(chunks))) != 1:
            raise refused("an argument of EXECUTE returns a set", "Pass single values.")
        return rows[0]

    def _deallocate(self, _: Statement, found: list[Token], _bind: Bind | None) -> Output:
        if found[-1].keyword == "ALL":
            # The unnamed statement, whose name is empty, stays.
            for name in list(filter(None, self.statements.items)):
                self.statements.remove(name)
            return Output(b"DEALLOCATE ALL")
        # This raises the error for an unknown name.
        self.statements.find(name := _name(found, -1))
        self.statements.remove(name)
        return Output(b"DEALLOCATE")

    # Cursors.

    def _declare(self, statement: Statement, found: list[Token], bind: Bind | None) -> Output:
        """Run `DECLARE name [options] CURSOR [WITH HOLD] FOR query`, and start the query."""
        query = cursor_query(statement, found)
        is_held = "WITH HOLD" in outline(found[2 : find(found, "FOR")])
        if not (is_held or self.blocks.is_open):
            raise SqlError("25P01", "DECLARE CURSOR can only be used in transaction blocks")
        # Refuse a duplicate name, or a cursor beyond the session's limits, before the query runs.
        self.portals.check_room(name := _name(found, 1), len(query.sql))
        # The rows are read as text, and each FETCH converts them to the formats that it asks for.
        # `encoded` caches the message's original bytes, so it must be cleared with the formats.
        bind = (bind or NO_VALUES)._replace(result_formats=(), encoded=b"")
        output = self.execute_inner(query, bind)
        if is_held:
            # Read all rows into a temporary file, or the cursor would occupy the shards for as long
            # as the client likes.
            output.chunks = spooled(output.chunks or ())
        portal = Portal(query, bind, output)
        portal.is_held = is_held
        self.portals.add(name, portal, len(query.sql))
        return Output(b"DECLARE CURSOR")

    def _fetch(self, statement: Statement, found: list[Token], bind: Bind | None) -> Output:
        portal = self.portals.find(_name(found, -1))
        count = fetched_count(found)
        # A portal from a Bind message may not have run yet, or may have its rows in binary format.
        if portal.output is None or portal.bind is None or any(portal.bind.result_formats):
            raise refused("only a cursor from DECLARE can be fetched", "Send an Execute message.")
        chunks = portal.take(count)
        if statement.verb == "MOVE":
            # Read the rows and discard them.
            sum(map(len, chunks))
            return Output(b"MOVE %d" % portal.count)
        fields = portal.statement.fields or ()
        chunks = encoding.in_formats(
            self.executor, chunks, fields, bind.result_formats if bind else ()
        )
        # The number of rows is appended later to a tag that ends with a space.
        return Output(b"FETCH ", chunks, queries.row_description(fields))

    def _close(self, _: Statement, found: list[Token], bind: Bind | None) -> Output:
        if found[-1].keyword == "ALL":
            # The portal in which this CLOSE ALL itself runs stays open.
            for name in [each for each in self.portals.items if not bind or each != bind.portal]:
                self.close_portal(name)
            return Output(b"CLOSE CURSOR ALL")
        self.portals.find(name := _name(found, -1))
        self.close_portal(name)
        return Output(b"CLOSE CURSOR")

    def _discard(self, statement: Statement, found: list[Token], _bind: Bind | None) -> Output:
        what = discarded(found)
        if what == "ALL":
            if self.blocks.is_open:
                raise SqlError("25001", "DISCARD ALL cannot run inside a transaction block")
            # The last token is ALL, so these act as CLOSE ALL and DEALLOCATE ALL.
            self._close(statement, found, None)
            self._deallocate(statement, found, None)
            # New sessions with the shards, under the same password, drop all other state.
            old = self.executor
            self._open(old.sessions.url.secret)
            # As in PostgreSQL, a custom setting such as `app.user` becomes empty, and not NULL.
            self.executor.state.inherit_custom_names(old.state)
            old.close()
        # PostgreSQL's tag for DISCARD TEMPORARY is DISCARD TEMP.
        return Output(f"DISCARD {what.removesuffix('ORARY')}".encode())


def _name(found: list[Token], index: int) -> bytes:
    """Return the name at `index`, as in `EXECUTE name` (1) or `FETCH ... name` (-1)."""
    if len(found) < 2 or found[index].kind not in ("word", "quoted"):
        raise syntax_error("a name is missing")
    return identifier(found[index], ENGINE).encode()


def _query_of(statement: Statement, found: list[Token]) -> Statement:
    """Return the query that follows FOR in a DECLARE, with the parameter types of the DECLARE."""
    index = find(found, "FOR")
    if not find(found, "CURSOR") < index < len(found) - 1:
        raise syntax_error("expected DECLARE name CURSOR FOR query")
    query = Statement(statement.sql[found[index + 1].start :], statement.declared)
    if query.verb not in QUERY_WORDS:
        raise syntax_error("a cursor needs a query")
    return query


def cursor_query(statement: Statement, found: list[Token]) -> Statement:
    """Return the query of a DECLARE, or refuse its options."""
    query = _query_of(statement, found)
    if re.search("(?<!NO )SCROLL|BINARY", outline(found[2 : find(found, "FOR")])):
        raise refused("a cursor cannot be SCROLL or BINARY on a sharded database", "Remove that.")
    return query


def prepared_text(statement: Statement, found: list[Token]) -> str:
    """Return the text that follows AS in a PREPARE."""
    index = find(found, "AS")
    # AS is token 2, or token 3 after a list of types. The hint is for PREPARE TRANSACTION.
    if index not in (2, 3) or index + 1 >= len(found):
        raise refused("only PREPARE name AS statement is supported", "Use COMMIT.")
    return statement.sql[found[index + 1].start :]


def fetched_count(found: list[Token]) -> int:
    """Return how many rows a FETCH or MOVE asks for, or refuse it unless it moves forward."""
    direction = _FETCH.fullmatch(outline(found[:-1]))
    # Without a count, one row is meant. A count of 0 would read the current row again.
    if direction is None or not (direction[1] or "1").strip("0"):
        raise refused(
            "a cursor can only move forward on a sharded database", "Use NEXT or a count."
        )
    # 19 digits already exceed any number of rows.
    return ALL_ROWS if direction[1] == "ALL" else int((direction[1] or "1").lstrip("0")[:19])


def discarded(found: list[Token]) -> str:
    """Return what a DISCARD names, or refuse it."""
    what = outline(found[1:]).strip()
    if what not in ("ALL", "PLANS", "TEMP", "TEMPORARY"):
        raise refused(f"DISCARD {what} is not supported on a sharded database", "Use DISCARD ALL.")
    return what
