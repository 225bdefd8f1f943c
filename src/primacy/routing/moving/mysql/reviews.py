"""The part of a MySQL session that reviews a request which might not replicate correctly.

`_guard` (`unreplicated.py`) sees every request, and holds back a *hazard*, which
`routing/mysql_hazards/` may refuse, and an *unlogged* write, which skips the binary log. Once all
earlier requests are answered, the router borrows the session's server connection, `_channel`, to
ask about the tables and settings concerned. If the request is refused, the router drops it and
sends the client an error, and the session continues. So it does for a name that a shard guards.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf

from primacy.routing.moving.mysql import (
    catalog,
    packets,
    questions,
    shard_names,
    state,
    unreplicated,
)
from primacy.routing.moving.mysql.channel import TIMED_OUT, Channel, ServerError, query
from primacy.routing.moving.mysql.code import folded
from primacy.routing.moving.mysql.connection import Connection, ConnectionMode
from primacy.routing.moving.mysql.effects import CALLED, Possible, Trait
from primacy.routing.moving.mysql.facts import Facts
from primacy.routing.moving.mysql.packets import Command
from primacy.routing.moving.mysql.sql_text import Request
from primacy.routing.moving.mysql.stored_code import SYS, Inventory
from primacy.routing.moving.reasons import Ended, Unmovable
from primacy.routing.mysql_hazards import verdicts
from primacy.routing.mysql_hazards.search import Kind
from primacy.routing.pipe import ClientSide
from primacy.routing.session import Arrival, SessionContext
from primacy.runtime.features import Level
from primacy.sqlwire import lexer

RECENT_S = 1.0
"""The age up to which sessions share what one of them has learnt about a server."""

_READ_GUARDED = questions.ReadGuardedNames()
_NO_LISTING = shard_names.Listing()
_PREVENTED = b"\xff\x8a\x06#HY000"
"""Error 1674, with which MySQL refuses a statement that is unsafe for replication."""
_INTERRUPTED = (1205, 1213, 1317, *TIMED_OUT)
"""After a lock timeout, a deadlock or a KILL, the client gets the error instead of an answer."""
_BEFORE_PARENTHESIS = frozenset(
    b"select from join on using where having as in exists any all and or not by over when then else"
    b" union values char decimal".split()
)
"""The keywords that can precede a parenthesis without being the name of a function."""


@dataclass(slots=True)
class _Questions:
    """The session's connection as a `verdicts.Server`. Raises the errors of `_INTERRUPTED`."""

    channel: Channel
    facts: Facts
    syntax: lexer.Syntax
    inventory: Callable[[], Awaitable[Inventory]]
    unanswered_s: dict[str, float]
    """When each question of `recent_rows` last gave the account no rows."""
    now_s: float

    async def rows(self, sql: str) -> list[list[str]] | None:
        try:
            (result,) = await self.channel.run_all([query(sql.encode("latin-1"))])
        except ServerError as error:
            if error.code in _INTERRUPTED:
                raise
            return None
        # The server counts the router's table, which must not be taken for the client's.
        self.facts.explained[b"create_temporary_table"] += sql.startswith("CREATE TEMPORARY")
        return [[(each or b"").decode("latin-1") for each in row] for row in result.rows]

    async def recent_rows(self, sql: str) -> list[list[str]] | None:
        if self.now_s - self.unanswered_s.get(sql, -inf) < RECENT_S:
            return []
        if (found := await self.rows(sql)) == []:
            self.unanswered_s[sql] = self.now_s
        return found

    async def writing_code(self, names: frozenset[str]) -> str:
        used = {folded(each.encode("latin-1")) for each in names}
        called = {each[:-1] for each in used if each.endswith(CALLED) and each != CALLED}
        with suppress(ConnectionError):
            # Only a call of a function that is not built in makes it worth reading the stored code.
            if called - catalog.FUNCTIONS.keys() - _BEFORE_PARENTHESIS:
                possible = Possible(names={*used, folded(self.facts.database)})
                reached = (await self.inventory()).reach(possible).code
                return _named(it.label for it in reached if Trait.WRITES in it.effects.traits)
        return ""

    async def assigning_code(self, variable: str) -> str:
        with suppress(ConnectionError):
            code = (each for each in (await self.inventory()).code if each.database != SYS)
            return _named(each.label for each in code if variable.encode() in each.effects.settings)
        return ""


def _named(labels: Iterator[str]) -> str:
    return next(labels, "").encode().decode("latin-1")


class ReviewingConnection(Connection):
    def __init__(
        self, side: ClientSide, arrival: Arrival, context: SessionContext, mode: ConnectionMode
    ) -> None:
        super().__init__(side, arrival, context, mode)
        self._guard = self._commands.guard = unreplicated.ReplicationGuard(self._may_be_guarded)
        self._recorded_s: dict[str, float] = {}
        """When each of the latest unlogged writes was recorded, by its description."""

    async def _recent_inventory(self, age_s: float = RECENT_S) -> Inventory:
        if self._destination is None:
            raise ConnectionRefusedError("it has no server")
        return await self._inventory(self._destination, age_s=age_s)

    def _listing(self) -> tuple[shard_names.Listing, bool]:
        """Return the server's guarded names, and whether they are fresh."""
        if (found := self._destination) is None or self._context.view().feature_level < Level.V10:
            return _NO_LISTING, True
        listing = self._mode.listings[found.node]
        ask = partial(self._try_asking, found.node, _READ_GUARDED, questions.GuardedNames)
        return listing, listing.is_fresh(self._now_s(), ask)

    def _may_be_guarded(self, request: Request) -> bool:
        if not any(map(shard_names.uses_rows, request.steps)):
            return False
        listing, is_fresh = self._listing()
        database = self._commands.facts.database
        return not is_fresh or bool(shard_names.refusal(request, database, listing.names))

    async def _refusal_of_shard(self, request: Request) -> str:
        if self._guard.is_one_shard or not self._may_be_guarded(request):
            return ""
        listing, is_fresh = self._listing()
        if not is_fresh:
            await listing.renewed()
        return shard_names.refusal(request, self._commands.facts.database, listing.names)

    async def _review(self, review: unreplicated.Review) -> None:
        """Refuse a request that may not replicate, or mark it as reviewed so that it passes.

        A permitted unlogged write is recorded here.
        """
        guard = self._guard
        if refusal := await self._refusal_of_shard(review.request):
            error = shard_names.REFUSED + refusal.encode()
            return await self._refuse_request(review, refusal, error)
        if guard.is_logged is None:
            with suppress(ServerError):
                guard.is_logged = await state.values(self._channel, [b"@@sql_log_bin + 0"]) == [
                    b"1"
                ]
        try:
            refusal = await self._refusal_of_hazards(review.request)
        except ServerError as error:
            return await self._refuse_request(review, str(error), error.payload)
        if not refusal and guard.may_skip_log(review.request):
            if self._context.policy.refuses_unreplicated:
                refusal = unreplicated.UNLOGGED_WRITE
            elif not await self._record_unlogged(review):
                refusal = unreplicated.NOT_RECORDED
        guard.is_reviewed = not refusal
        if refusal:
            await self._refuse_request(review, refusal, _PREVENTED + refusal.encode())
        return None

    def _refuses(self, kind: Kind) -> bool:
        if kind is Kind.REPLACEMENT:
            return self._context.policy.refuses_replacement
        is_checked = kind is Kind.UNCHECKED and self._context.view().feature_level >= Level.V10
        return self._context.policy.refuses_unreplicated and not is_checked

    async def _refusal_of_hazards(self, request: Request) -> str:
        facts, status, xa = self._commands.facts, self._commands.status, self._guard.xa
        hazards = [it for step in request.steps for it in step.hazards if self._refuses(it.kind)]
        actions = list(unreplicated.xa_actions(request))
        has_xa = self._context.policy.refuses_unreplicated and xa.needs_review(actions)
        if not (hazards or has_xa):
            return ""
        inventory = partial(self._recent_inventory, age_s=0.0)
        syntax, unanswered = facts.reader(status).syntax, self._mode.unanswered_s[self._login.user]
        server = _Questions(self._channel, facts, syntax, inventory, unanswered, self._now_s())
        # After an error, the router only assumes that a transaction is open. A ping tells.
        if not status & packets.AUTOCOMMIT:
            status = (await self._channel.run_all([bytes([Command.PING])]))[0].status
        try:
            refusal = await verdicts.refusal(hazards, server)
            refusal = refusal or (await xa.refusal(actions, server) if has_xa else "")
        finally:
            # The questions have begun a transaction, which would keep their locks.
            if not status & (packets.AUTOCOMMIT | packets.IN_TRANSACTION):
                await server.rows("ROLLBACK AND NO CHAIN NO RELEASE")
        return refusal.encode("latin-1").decode(errors="replace")

    async def _refuse_request(
        self, review: unreplicated.Review, message: str, error: bytes
    ) -> None:
        statement = review.statement
        if statement is not None and review.payload[0] == Command.EXECUTE:
            statement.with_types(review.payload)  # The client will not send them again.
            statement.lacks_types = True
        if statement in self._commands.facts.statements.with_long_data:
            raise Unmovable(Ended.STATEMENT, message)  # The server would keep those parameters.
        await self._drop_request(message)
        self._client.write(packets.packet(1, error))

    async def _record_unlogged(self, review: unreplicated.Review) -> bool:
        """Record a write beforehand, so that no crash hides it. Return whether it may be made."""
        facts, found, now_s = self._commands.facts, self._destination, self._now_s()
        if found is None or found.epoch is None:
            return True
        syntax = facts.reader(self._commands.status).syntax
        detail = unreplicated.describe_write(review, syntax, facts.database)
        self._recorded_s = {
            k: at_s for k, at_s in self._recorded_s.items() if now_s - at_s < RECENT_S
        }
        if detail not in self._recorded_s:
            question = questions.RecordUnlogged(detail)
            if await self._try_asking(found.node, question, questions.Running) is None:
                return False
            self._recorded_s[detail] = self._now_s()
        return True

    async def _drop_request(
        self, why: str = "it uses a statement that is no longer valid"
    ) -> bytes:
        """Remove and return the held request. One of several packets ends the session instead."""
        head = self._tracker.take_head()
        head += await self._client.read(max(0, packets.HEADER_BYTES - len(head)))
        if (length := packets.number(head, 0, 3)) == packets.PAYLOAD_BYTES_MAX:
            raise Unmovable(Ended.STATEMENT, why)
        return head + await self._client.read(packets.HEADER_BYTES + length - len(head))
