"""A commit of the router's own, which proves that the replicas have all WAL that precedes it.

The server applies the durability policy to it, so the router needs to know nothing of quorums or
degradation. The same statement checks that the server's warnings reach the log that the gate reads.

A barrier has no timeout. Closing its connection would leave its backend waiting, and repeated
attempts would use up the server's reserved connections. It ends with its epoch, because a primary
that closes or stops disconnects it like any client.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

from primacy.clock import Clock
from primacy.engines.postgresql.parameters import HIDING_VALUES, hides_warning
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

Row = Sequence[bytes | None]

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
_COMMIT = f"""
{MARKER}, (pg_stat_file('/proc/self/fd/2', true)).size, to_json(ARRAY(
  SELECT name || '=' || current_setting(name) FROM unnest(ARRAY{list(HIDING_VALUES)}) name
  UNION SELECT setting FROM pg_db_role_setting, unnest(setconfig) setting
  WHERE split_part(setting, '=', 1) = ANY (ARRAY{list(HIDING_VALUES)})))
WHERE (current_setting('primacy.role')::json ->> 'is_open')::bool
""".encode()
"""Also returns the size of the server's standard error, and all settings that concern its log.

A closed primary writes nothing, since WAL from during a switchover would have to be rewound.
"""


class Barrier:
    """Commits barriers on this node's database.

    Create it before the router forks, so that its processes use one connection at a time.
    """

    def __init__(
        self, database: Address, secret: bytes, network: Network, state_dir: Path, clock: Clock
    ) -> None:
        self._address = network.local(database)
        self._agent = Agent.of_node(secret, network)
        self._layout = PostgresLayout(state_dir)
        self._clock = clock
        self._turn = SharedSemaphore(1)

    async def commit(self) -> bool:
        """Return once the replicas have acknowledged a new commit, or raise `OSError`.

        The result is True if a warning might not appear in the log.
        """
        main_database, fallback_database = DATABASES
        try:
            async with self._turn:
                with suppress(ServerError):  # The database may have been dropped or closed.
                    return await self._commit_in(main_database)
                return await self._commit_in(fallback_database)
        except PrimacyError as error:
            raise ConnectionError(error.what) from error

    async def _commit_in(self, database: str) -> bool:
        version, size_before = await asyncio.to_thread(
            lambda: (self._layout.version, self._log_bytes())
        )
        rows: list[Row] = []

        async def has_committed() -> bool:
            rows.extend(await _commit_if_open(backend))
            return bool(rows)

        async with self._agent.session(
            self._connect, database.encode(), version, application=APPLICATION, options=_OPTIONS
        ) as backend:
            if not await wait_until(has_committed, self._clock, within_s=OPENING_S, every_s=POLL_S):
                raise ConnectionError("the server is closed for writes")
        _, size, listed = rows[0]
        settings = json.loads((listed or b"").decode(errors="replace"))
        # The server writes to another file if the log has been moved, deleted or replaced.
        is_same_file = size_before <= int(size or 0) <= await asyncio.to_thread(self._log_bytes)
        return not is_same_file or any(hides_warning(*each.split("=", 1)) for each in settings)

    def _log_bytes(self) -> int:
        try:
            return self._layout.log.stat().st_size
        except OSError:
            return -1

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Link]:
        with closing(Link(lambda: None, None)) as link:
            yield await PLAIN.connect(self._address, link)


async def _commit_if_open(backend: Backend) -> Sequence[Row]:
    """Commit a barrier and return its row, or no row if the primary does not accept writes."""
    try:
        result = await backend.run(messages.parse(b"", _COMMIT) + messages.execute(b""))
    except ServerError as error:  # Unlike a refused login, this is no reason to change databases.
        raise ConnectionError(error.report.text) from None
    # A barrier whose own wait is cancelled gets a warning, and then appears to succeed.
    if failure := result.error or result.interruption:
        raise ConnectionError(failure.text)
    return result.rows
