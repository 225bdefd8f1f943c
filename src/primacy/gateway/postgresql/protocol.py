"""Answers the messages of a client that has logged in: simple and extended queries.

The rules are PostgreSQL's. A *request* is one Query, or the messages up to a Sync, and its answer
ends with ReadyForQuery. In an extended query, Parse creates a statement, Bind makes a *portal* of
it with values for its parameters, and Execute takes rows from the portal. The empty name stands for
the unnamed statement or portal. After an error, the rest of the request is skipped.

`Database` keeps the statements, portals and transaction blocks, and runs the SQL.

A *block* is a transaction, which is *implicit* if the gateway has opened it for a request with
several statements. A *tag* is the text of CommandComplete, such as `SELECT 3`. A statement's
*signature* has the types of its parameters and columns, and its `epoch` is the schema for which
they were determined. The *scope* is the session's role and search path.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

from primacy.errors import PrimacyError
from primacy.gateway.postgresql.blocks import BLOCK_WORDS, ENDING_WORDS
from primacy.gateway.postgresql.client import Client, ClientGone
from primacy.gateway.postgresql.copying import run_copy
from primacy.gateway.postgresql.database import Database
from primacy.gateway.postgresql.errors import SqlError, cancelled, move_position, response
from primacy.gateway.postgresql.output import ALL_ROWS, Portal
from primacy.gateway.postgresql.shortcut import FIRST_MESSAGES, Shortcut
from primacy.gateway.postgresql.text import Signature, Statement, decoded, split
from primacy.routing.pgwire import messages, queries
from primacy.routing.pgwire.messages import FrontendType
from primacy.sharding.query.refusal import refused

REMEMBERED_MAX = 100
REMEMBERED_BYTES_MAX = 4096
"""The largest Parse message that `_parsed` keeps. It keeps at most `REMEMBERED_MAX`."""

_READY = {status: messages.message(b"Z", status) for status in (b"I", b"T", b"E")}
"""ReadyForQuery by status: idle, in a transaction, or in a failed transaction."""
_LAST_MESSAGES = (FrontendType.QUERY, FrontendType.SYNC, FrontendType.FUNCTION_CALL)
"""They end a request."""
_COPY_MESSAGES = (FrontendType.COPY_DATA, FrontendType.COPY_DONE, FrontendType.COPY_FAIL)
"""These are ignored outside COPY, because they may still arrive after one has failed."""


class Conversation:
    """Runs in the session's thread, except for `cancel`."""

    def __init__(
        self, client: Client, database: Database, on_bug: Callable[[Exception], None]
    ) -> None:
        self._client = client
        self._send = client.send
        self._database = database
        self._on_bug = on_bug
        self._reported: dict[bytes, bytes] = {}
        """The values of the server's parameters that the client has last been told."""
        self._parsed: dict[bytes, Statement] = {}
        """Recent statements without a name, by their Parse messages."""
        self._shortcut = Shortcut(client, database, self._parsed)
        self._is_busy = False
        """A request has arrived since the last ReadyForQuery."""
        self._is_skipping = False
        """An extended query has failed, and its messages are ignored up to the next Sync."""
        self._handlers: dict[int, Callable[[bytes], None]] = {
            FrontendType.QUERY: self._query,
            FrontendType.SYNC: self._sync,
            FrontendType.FUNCTION_CALL: self._function_call,
            FrontendType.PARSE: self._parse,
            FrontendType.BIND: self._bind,
            FrontendType.DESCRIBE: self._describe,
            FrontendType.EXECUTE: self._execute,
            FrontendType.CLOSE: self._close,
            FrontendType.FLUSH: lambda _: client.flush(),
        }

    def cancel(self) -> None:
        if self._is_busy:
            self._database.executor.cancel()

    def run(self) -> None:
        """Returns when the client leaves. Raises `Corrupt` if its messages cannot be followed."""
        link = self._client.link
        self._ready()
        while (kind := link.peek()) != FrontendType.TERMINATE:
            if not self._is_busy and kind in FIRST_MESSAGES and self._takes_shortcut():
                continue
            if (handler := self._handlers.get(kind)) is None and kind not in _COPY_MESSAGES:
                raise messages.violation(f"invalid frontend message type {kind}")
            body = link.take_body()
            if handler is None or (self._is_skipping and kind != FrontendType.SYNC):
                continue
            if not self._is_busy:
                self._begin_request()
            try:
                handler(body)
            except ClientGone:
                raise
            except Exception as error:  # noqa: BLE001 - the client gets it.
                self._fail(error)
                self._is_skipping = kind not in _LAST_MESSAGES
                if self._is_skipping:
                    self._client.flush()
            if kind in _LAST_MESSAGES:
                self._ready()

    def _begin_request(self) -> None:
        """Start a request, and forget a cancellation that arrived after the last one."""
        self._database.executor.is_cancelled = False
        self._is_busy = True

    def _takes_shortcut(self) -> bool:
        """Try to answer a repeated read of one key directly, and return whether that worked."""
        self._begin_request()
        self._is_busy = not self._shortcut.answer()
        return not self._is_busy

    def _fail(self, error: Exception) -> None:
        """Send the error to the client, and fail the transaction block if one is open."""
        database = self._database
        is_cancelled, database.executor.is_cancelled = database.executor.is_cancelled, False
        if isinstance(error, RecursionError):
            error = SqlError("54001", "the statement is nested too deeply")
        elif not isinstance(error, PrimacyError):
            self._on_bug(error)
            error = SqlError("XX000", f"the gateway has failed: {error!r}", "See its log.")
        database.executor.explain_eviction(error)
        message = response(error)
        # SQLSTATE 57P03 means that the cancellation has ended a wait for a shard.
        if is_cancelled and b"\0C57P03\0" in message:
            message = response(cancelled())
        self._send(message)
        database.discard_unwanted_rows()
        database.blocks.fail()
        database.executor.end_statement()

    def _ready(self) -> None:
        """End a request: report the parameters that have changed, and send ReadyForQuery."""
        database = self._database
        executor = database.executor
        self._is_busy = executor.is_cancelled = False
        self._shortcut.end_request()
        if not database.blocks.is_open:
            database.end_portals(is_rollback=False)
            if executor.is_reconfigured:
                with suppress(PrimacyError):
                    database.blocks.apply_settings()
        # The reporter is the shard session that has last reported a changed parameter.
        if (reporter := executor.reports.reporter) is not None:
            for name, value in reporter.parameters.items():
                if self._reported.get(name) != value:
                    self._reported[name] = value
                    self._send(messages.parameter_status(name, value))
            executor.reports.reporter = None
        self._client.flush(_READY[database.blocks.status])

    def _start(self, statement: Statement, *, is_last: bool) -> None:
        """Open an implicit block if more statements follow in this request, as PostgreSQL does."""
        blocks = self._database.blocks
        if blocks.is_open:
            return
        if not self._database.executor.planner.is_scope_known:
            blocks.apply_settings()
        if not is_last and statement.verb not in BLOCK_WORDS:
            blocks.begin(is_implicit=True)

    def _end_implicit_block(self) -> None:
        if self._database.blocks.is_implicit:
            self._database.blocks.end(commits=True)

    # Simple queries.

    def _query(self, body: bytes) -> None:
        database = self._database
        statements = split(decoded(queries.decode_query(body)))
        if database.statements.items or database.portals.items:
            database.statements.remove(b"")
            database.close_portal(b"")
        if not statements:
            self._send(queries.EMPTY_QUERY)
        for offset, sql in statements:
            is_last = offset == statements[-1][0]
            self._start(statement := Statement(sql), is_last=is_last)
            try:
                tag = self._run(Portal(statement, None), 0)
            except PrimacyError as error:
                move_position(error, offset)
                raise
            if is_last:  # The client must not see the tag if the commit fails.
                self._end_implicit_block()
            self._send(tag)
        self._end_implicit_block()

    def _run(self, portal: Portal, limit: int) -> bytes:
        """Send up to `limit` rows of a portal, or all for 0, and return the message after them.

        That is PortalSuspended or CommandComplete. A tag that ends in a space still lacks its row
        count, so the rows are then counted as they pass.
        """
        database = self._database
        statement = portal.statement
        is_new = portal.output is None
        if statement.verb == "COPY":
            return queries.command_complete(run_copy(database, self._client, statement.sql))
        if (output := portal.output) is None:
            output = portal.output = database.execute(statement, portal.bind)
            # A portal without a Bind is a simple query's, whose client sends no Describe.
            if portal.bind is None and output.description:
                self._send(output.description)
        else:
            database.blocks.check_not_failed()
        # All rows are wanted at once, so they can pass without being counted.
        is_whole = is_new and not limit and not output.tag.endswith(b" ")
        try:
            for chunk in (output.chunks or ()) if is_whole else portal.take(limit or ALL_ROWS):
                if database.executor.is_cancelled and statement.verb == "SELECT":
                    raise cancelled()
                self._send(chunk)
        except BaseException:
            portal.close()
            raise
        if not (is_whole or portal.is_finished):
            return queries.SUSPENDED
        portal.is_finished = True
        tag = output.reply.tag if output.reply else output.tag
        if not is_whole and tag.startswith((b"SELECT ", b"FETCH ")):
            tag = b"%b %d" % (tag.split()[0], portal.count)
        return queries.command_complete(tag)

    def _function_call(self, _body: bytes) -> None:
        raise refused(
            "function calls and large objects are not supported on a sharded database",
            "Use SELECT, and bytea columns.",
        )

    # Extended queries.

    def _parse(self, body: bytes) -> None:
        """Create a statement, or reuse an unnamed one that was described for the current schema."""
        database = self._database
        cached_statement = self._parsed.get(body)
        if (
            cached_statement
            and database.executor.is_current(cached_statement.epoch)
            and not database.blocks.is_failed
        ):
            cached_statement.is_repeated = True
            database.statements.items[b""] = cached_statement
            self._send(queries.PARSE_COMPLETE)
            return
        name, text, types = queries.decode_parse(body)
        if not name:
            database.statements.remove(name)
        statements = split(decoded(text))
        if len(statements) > 1:
            raise SqlError("42601", "cannot insert multiple commands into a prepared statement")
        offset, sql = statements[0] if statements else (0, "")
        statement = Statement(sql, types, is_named=bool(name))
        self._start(statement, is_last=True)
        try:
            statement.signature = database.describe(statement) if sql else Signature(types)
        except PrimacyError as error:
            move_position(error, offset if statement.sql is sql else None)
            raise
        database.statements.add(name, statement, len(body))
        if not name and len(body) <= REMEMBERED_BYTES_MAX:
            if len(self._parsed) >= REMEMBERED_MAX:
                self._parsed.clear()
            self._parsed[body] = statement
        self._send(queries.PARSE_COMPLETE)

    def _bind(self, body: bytes) -> None:
        database = self._database
        bind = queries.decode_bind(body)
        statement = database.statements.find(bind.statement)
        if statement.verb not in ENDING_WORDS:
            database.blocks.check_not_failed()
        signature = statement.signature or Signature()
        if len(bind.values) != len(signature.types):
            raise SqlError(
                "08P01",
                f"bind message supplies {len(bind.values)} parameters, but prepared statement"
                f' "{bind.statement.decode(errors="replace")}" requires {len(signature.types)}',
            )
        queries.each_format(bind.formats, len(bind.values))
        if signature.fields:
            queries.each_format(bind.result_formats, len(signature.fields))
        if not bind.portal:
            database.close_portal(b"")
        database.portals.add(bind.portal, Portal(statement, bind), len(body))
        self._send(queries.BIND_COMPLETE)

    def _describe(self, body: bytes) -> None:
        database = self._database
        is_portal, name = queries.decode_target(body)
        formats: Sequence[int] = ()
        if is_portal:
            portal = database.portals.find(name)
            signature = portal.statement.signature or Signature()
            formats = portal.bind.result_formats if portal.bind else ()
        else:
            signature = database.statements.find(name).signature or Signature()
            self._send(queries.parameter_description(signature.types))
        self._send(signature.description(tuple(formats)))

    def _execute(self, body: bytes) -> None:
        name, limit = queries.decode_execute(body)
        portal = self._database.portals.find(name)
        statement = portal.statement
        if not statement.sql:
            self._send(queries.EMPTY_QUERY)
            return
        if portal.is_finished and not statement.fields:
            raise SqlError("55000", f'portal "{name.decode(errors="replace")}" cannot be run')
        # Waiting for the next message is safe: a client gets no answer before a Sync or Flush.
        try:
            is_last = statement.verb == "COPY" or self._client.link.peek() == FrontendType.SYNC
        except OSError as error:
            raise ClientGone from error
        self._start(statement, is_last=is_last or statement.cannot_be_in_block)
        self._send(self._run(portal, limit))

    def _close(self, body: bytes) -> None:
        is_portal, name = queries.decode_target(body)
        if is_portal:
            self._database.close_portal(name)
        else:
            self._database.statements.remove(name)
        self._send(queries.CLOSE_COMPLETE)

    def _sync(self, _body: bytes) -> None:
        self._is_skipping = False
        self._end_implicit_block()
