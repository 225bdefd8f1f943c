"""Answers a repeated read of one key outside a transaction, without the layers that it can skip.

The client's request is only looked at. If the shard answers with anything but a short result,
`Conversation` handles the request as usual, and finds that answer waiting.

It applies if the buffer holds exactly one request, whose statement has a *route*: a remembered plan
for one shard. Messages are sliced rather than decoded: each begins with a byte for its type and
four for its length.

A route's `key` names the parameter or literal that has the shard key. A statement's `epoch` is the
schema for which its `signature`, the types of its parameters and columns, is known. It `is_named`
if it is worth preparing on the shards. `parsed` has the statements by the bodies of earlier Parse
messages.
"""

from collections.abc import Mapping

from primacy.errors import PrimacyError
from primacy.gateway.postgresql.client import Client
from primacy.gateway.postgresql.database import Database
from primacy.gateway.postgresql.encoding import plain_description
from primacy.gateway.postgresql.runner import parameter_value
from primacy.gateway.postgresql.shard import Request, WireSession
from primacy.gateway.postgresql.shared import Route, Schema
from primacy.gateway.postgresql.text import Statement, decoded, split
from primacy.routing.pgwire import messages, queries
from primacy.routing.pgwire.messages import FrontendType
from primacy.sharding.query.router import generalized

FIRST_MESSAGES = (FrontendType.QUERY, FrontendType.PARSE, FrontendType.BIND)

_IDLE = messages.message(b"Z", b"I")
_ENDINGS = {
    queries.EXECUTE_AND_SYNC: False,
    queries.DESCRIBE_PORTAL + queries.EXECUTE_AND_SYNC: True,
}
"""What may follow Bind, and whether it asks for the columns."""


class Shortcut:
    def __init__(
        self, client: Client, database: Database, parsed: Mapping[bytes, Statement]
    ) -> None:
        self._client = client
        self._database = database
        self._parsed = parsed
        self._asked_shard: WireSession | None = None

    def answer(self) -> bool:
        """Call it when a request starts to arrive. Returns whether it has been answered."""
        database = self._database
        executor = database.executor
        if database.blocks.is_open or database.portals.items or not executor.is_settled:
            return False
        request = self._client.link.buffer
        try:
            read = self._simple if request[0] == FrontendType.QUERY else self._extended
            reply = read(request, executor.planner.schema())
        except PrimacyError:
            return False
        if not reply or self._asked_shard is None:
            return False
        self._asked_shard.take_early_answer()
        self._asked_shard = None
        self._client.link.clear()
        self._client.flush(reply)
        return True

    def end_request(self) -> None:
        """An answer that the request has not used must not be taken for that of a later one."""
        if self._asked_shard is not None:
            self._asked_shard.abandon_early_answer()
            self._asked_shard = None

    def _simple(self, request: bytes, schema: Schema) -> bytes:
        """Return the whole reply to a Query, or nothing if the shortcut does not apply."""
        if _end(request, 0) != len(request):
            return b""
        statements = split(decoded(queries.decode_query(request[5:])))
        key, literals = generalized(sql := statements[0][1] if len(statements) == 1 else "")
        if not literals or (route := schema.routes.get(key)) is None:
            return b""
        answer = self._ask(route, literals.get(route.key), Request(sql))
        # T is RowDescription.
        if not (answer.startswith(b"T") and _is_result(answer, rows_start := _end(answer, 0))):
            return b""
        # A Query ends the unnamed prepared statement.
        self._database.statements.remove(b"")
        description = plain_description(answer[5:rows_start])
        return description + answer[rows_start:] if description else b""

    def _extended(self, request: bytes, schema: Schema) -> bytes:
        """Do the same for Bind, Execute and Sync, with or without a Parse and a Describe."""
        parse_length = _end(request, 0) if request[0] == FrontendType.PARSE else 0
        bind_end = _end(request, parse_length)
        is_described = _ENDINGS.get(request[bind_end:])
        if is_described is None or request[parse_length] != FrontendType.BIND:
            return b""
        bind = queries.decode_bind(request[parse_length + 5 : bind_end])
        statements = self._database.statements.items
        statement = (
            self._parsed.get(request[5:parse_length])
            if parse_length
            else statements.get(bind.statement)
        )
        if statement is None or statement.epoch is not schema or not statement.is_named:
            return b""
        signature = statement.signature
        if (
            bind.portal
            or (parse_length and bind.statement)
            or not (signature and signature.is_portable)
        ):
            return b""
        route = schema.routes.get(statement.template)
        if route is None or len(bind.values) != len(signature.types):
            return b""
        # This raises an error if the number of formats is invalid.
        queries.each_format(bind.formats, len(bind.values))
        description = signature.description(bind.result_formats)
        head = (queries.PARSE_COMPLETE if parse_length else b"") + queries.BIND_COMPLETE
        version = self._database.executor.sessions.map.schema_version
        shard_request = Request(statement.sql, signature.types, bind, version)
        value = parameter_value(statement, bind, route.key)
        answer = self._ask(route, value, shard_request)
        if not (answer.startswith(queries.BIND_COMPLETE) and _is_result(answer, 5)):
            return b""
        if parse_length:
            statements[b""] = statement
        return head + (description if is_described else b"") + answer[5:]

    def _ask(self, route: Route, key: object, request: Request) -> bytes:
        """Send a read to the key's shard, and return the start of its answer, or else b""."""
        sessions = self._database.executor.sessions
        session = sessions.get(sessions.map.shard_for(route.table, key))
        if route.writes or not isinstance(session, WireSession):
            return b""
        self._asked_shard = session
        return session.ask_early(request, sessions.map.version)


def _end(data: bytes, start: int) -> int:
    """Where the message at `start` ends."""
    return start + 1 + int.from_bytes(data[start + 1 : start + 5])


def _is_result(answer: bytes, offset: int) -> bool:
    """Whether only rows (D), their tag (C) and ReadyForQuery follow `offset`."""
    while answer.startswith(b"D", offset):
        offset = _end(answer, offset)
    return answer.startswith(b"C", offset) and answer[_end(answer, offset) :] == _IDLE
