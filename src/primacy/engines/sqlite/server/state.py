"""The state that all sessions share: the server's role and how far the log is applied.

A *token* is a record's GTID, such as `b@3:101`. Clients send the newest one that they have seen,
and `wait_for` delays their read until this server has applied it.
"""

import asyncio
from collections.abc import Callable

from primacy.clock import Clock
from primacy.engines.sqlite.server.pipeline import Pipeline
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, NodeId
from primacy.replication.gtid import Gtid
from primacy.replication.log.record import ORIGIN_POINT, Point
from primacy.sqlwire.protocol import ServerRole
from primacy.sqlwire.tokens import NO_TOKEN, Token, token_in

Permits = Callable[[int], bool]
"""Says whether the deadline page allows a primary of the given epoch to respond now."""

SHARED_FOR_S = 0.1
"""After requests from two connections, both count as active for this long."""


class ServerState:
    """Use it from the event loop. The server sets the callbacks as it starts or changes role."""

    def __init__(
        self,
        node: NodeId,
        *,
        applied: Point,
        gtid_of: Callable[[int], Gtid],
        permits: Permits,
        clock: Clock,
    ) -> None:
        self.node = node
        self.leader = ""
        """The primary's address as HOST:PORT, to which writers are redirected, or ""."""
        self.refusal = ""
        """Why no client is served, or an empty string."""
        self.pipeline: Pipeline | None = None
        """Set only while writes are enabled."""
        self.epoch = Epoch(0)
        """The epoch of which this server is the primary, or 0."""
        self.applied = applied
        self.data_commits = 0
        """Grows when the data changes, but not with heartbeats."""
        self.data_index = applied.index
        """No applied record after this one changes data."""
        self.staleness_s: Callable[[], float | None] | None = None
        """Returns an upper bound on the age of the readable data, or None if it is unknown."""
        self.heartbeat = 0
        """The number of the newest heartbeat applied since the server started, or 0."""
        self.heartbeat_at_s = clock.now_s()
        self.connection_count: Callable[[], int] = lambda: 0
        self.apply_promptly: Callable[[], None] = lambda: None
        """Makes a replica apply what it has received without delay."""
        self.after_applying: Callable[[], None] = lambda: None
        self.before_rewinding: Callable[[], None] = lambda: None
        self.last_client: object = None
        """The session that sent the last request."""
        self._shared_until_s = 0.0
        self._token = ""
        self._token_point = ORIGIN_POINT
        self._gtid_of = gtid_of
        self._permits = permits
        self._clock = clock
        self._waiting: dict[asyncio.Future[None], int] = {}
        """The future of each waiting read, with the log index that it waits for."""

    @property
    def role(self) -> ServerRole:
        return ServerRole.PRIMARY if self.pipeline is not None else ServerRole.REPLICA

    def may_answer(self) -> bool:
        """Check the deadline page before a primary responds.

        A replica needs no check, since its reads may always be stale and carry their position.
        """
        return self.epoch == 0 or self._permits(self.epoch)

    def turn_to(self, client: object) -> None:
        """Record a request from another session than `last_client`."""
        self.last_client = client
        self._shared_until_s = self._clock.now_s() + SHARED_FOR_S

    def has_one_client(self) -> bool:
        """Whether all requests of the last `SHARED_FOR_S` have come from one session."""
        return self._clock.now_s() >= self._shared_until_s

    def on_applied(self, point: Point, *, has_data: bool = True) -> None:
        """Record that readers see everything up to `point`, and wake those that wait for it.

        The primary passes `has_data=False`, because its sessions count their own commits.
        """
        before, self.applied = self.applied, point
        if has_data and point != before:
            self.count_commit()
        self.after_applying()
        if self._waiting:
            for future, index in list(self._waiting.items()):
                if index <= point.index and not future.done():
                    future.set_result(None)

    def count_commit(self) -> None:
        self.data_commits += 1
        self.data_index = self.applied.index

    def on_heartbeat(self, number: int) -> None:
        """Record that a heartbeat has been applied."""
        if number > self.heartbeat:
            self.heartbeat = number
            self.heartbeat_at_s = self._clock.now_s()

    def token(self) -> str:
        """The token of the last applied record, which any new read sees. Empty if none."""
        if self._token_point is not self.applied:
            self._token = str(self._gtid_of(self.applied.index)) if self.applied.index else ""
            self._token_point = self.applied
        return self._token

    def has_applied(self, after: str) -> bool:
        """A quick test for a token of the current epoch. False if `wait_for` has to decide."""
        source, _, index = after.rpartition(":")
        is_number = index.isdecimal() and len(index) < 19  # It then fits in 64 bits.
        is_current = source == self.token().rpartition(":")[0]
        return is_current and is_number and int(index) <= self.applied.index

    async def wait_for(self, after: str, *, deadline_s: float) -> None:
        """Wait until the token's transaction is visible.

        Raises `Unavailable` at the deadline, and `Conflict` if it is not in this log's history.
        """
        token = token_in(after)
        if token == NO_TOKEN:
            return
        # `place` is the index of the token's record.
        if token.place > self.applied.index:
            await self._wait_until_applied(token, deadline_s)
        logged = str(self._gtid_of(token.place))
        if logged != after:
            raise Conflict(
                f"{after} is not in this history: record {token.place} is {logged}",
                hint="That transaction was lost in a failover. Set connection.token = ''.",
            )

    async def _wait_until_applied(self, token: Token, deadline_s: float) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[future] = token.place
        self.apply_promptly()
        left_s = deadline_s - self._clock.now_s()
        try:
            async with asyncio.timeout(max(0.0, left_s)):
                await future
        except TimeoutError as error:
            raise Unavailable(
                f"{token} is not applied on {self.node}, which is at {self.applied.position}",
                hint="The replica is lagging. Use another one, or the primary.",
            ) from error
        finally:
            del self._waiting[future]

    def is_fresh(self, fresh_ms: int) -> bool:
        try:
            self.check_fresh(fresh_ms)
        except Unavailable:
            return False
        return True

    def check_fresh(self, fresh_ms: int | None) -> None:
        """Raise `Unavailable` if the data may be older than `fresh_ms`."""
        if fresh_ms is None or self.role is ServerRole.PRIMARY:
            return
        age_s = self.staleness_s() if self.staleness_s is not None else None
        if age_s is None or age_s * 1000 > fresh_ms:
            known = "not known" if age_s is None else f"up to {age_s * 1000:.0f} ms"
            raise Unavailable(
                f"the age of the data on {self.node} is {known}, but fresh_ms is {fresh_ms}",
                hint="Use another replica, or the primary.",
            )
