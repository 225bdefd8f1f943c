"""A commit of the router's own, which proves that the replicas have all WAL that precedes it.

The server applies the durability policy to it, so the router needs to know nothing of quorums or
degradation.

A barrier has no timeout. Closing its connection would leave its backend waiting, and repeated
attempts would use up the server's reserved connections. It ends with its epoch, because a primary
that closes or stops disconnects it like any client.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

from primacy.clock import Clock
from primacy.engines.postgresql.settings import DATABASES, MARKER, PostgresLayout
from primacy.errors import PrimacyError
from primacy.model import Address
from primacy.net.network import PLAIN, Network
from primacy.routing.link import Link
from primacy.routing.moving.postgresql.inspector import Agent
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.backend import Backend, ServerError
from primacy.routing.siblings import SharedSemaphore
from primacy.runtime.wait import wait_until

APPLICATION = b"primacy-barrier"
OPENING_S = 1.0
POLL_S = 0.005
"""The first barrier of an epoch logs in while the primary opens, so that clients hardly wait."""

_OPTIONS = (
    b" -c synchronous_commit=on -c client_min_messages=warning -c statement_timeout=0"
    b" -c default_transaction_read_only=off"
)
# `MARKER` is a SELECT that writes a message to the WAL. The agent sets `primacy.role`, whose
# `is_open` says whether the primary accepts writes.
_COMMIT = f"{MARKER} WHERE (current_setting('primacy.role')::json ->> 'is_open')::bool".encode()
"""A closed primary writes nothing, since WAL from during a switchover would have to be rewound."""


class Barrier:
    """Commits barriers on this node's database.

    Create it before the router forks, so that its processes use one connection at a time.
    """

    def __init__(
        self, database: Address, secret: bytes, network: Network, state_dir: Path, clock: Clock
    ) -> None:
        self._address = network.local(database)
        self._agent = Agent.of_node(secret, network, state_dir)
        self._layout = PostgresLayout(state_dir)
        self._clock = clock
        self._turn = SharedSemaphore(1)

    async def commit(self) -> None:
        """Return once the replicas have acknowledged a new commit, or raise `OSError`."""
        main_database, fallback_database = DATABASES
        try:
            async with self._turn:
                with suppress(ServerError):  # The database may have been dropped or closed.
                    return await self._commit_in(main_database)
                return await self._commit_in(fallback_database)
        except PrimacyError as error:
            raise ConnectionError(error.what) from error

    async def _commit_in(self, database: str) -> None:
        version = await asyncio.to_thread(lambda: self._layout.version)
        async with self._agent.session(
            self._connect, database.encode(), version, application=APPLICATION, options=_OPTIONS
        ) as backend:
            has_committed = await wait_until(
                lambda: _commit_if_open(backend), self._clock, within_s=OPENING_S, every_s=POLL_S
            )
        if not has_committed:
            raise ConnectionError("the server is closed for writes")

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Link]:
        with closing(Link(lambda: None, None)) as link:
            yield await PLAIN.connect(self._address, link)


async def _commit_if_open(backend: Backend) -> bool:
    """Commit a barrier, or return False if the primary does not accept writes."""
    try:
        result = await backend.run(messages.parse(b"", _COMMIT) + messages.execute(b""))
    except ServerError as error:  # Unlike a refused login, this is no reason to change databases.
        raise ConnectionError(error.report.text) from None
    # A barrier whose own wait is cancelled gets a warning, and then appears to succeed.
    if failure := result.error or result.interruption:
        raise ConnectionError(failure.text)
    return bool(result.rows)
