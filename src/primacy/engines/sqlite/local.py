"""The requests that cloning and rewinding send to this node's SQLite server."""

from collections.abc import Callable, Sequence
from pathlib import Path

from primacy.engines.sqlite import control
from primacy.engines.sqlite.client import ControlClient
from primacy.engines.sqlite.control import Copied, RoleNow, Shown, Sums
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.errors import Conflict
from primacy.model import Epoch, Incarnation, NodeId
from primacy.replication.log.record import Point

COPY_S = 24 * 3600.0
"""The timeout for copies, rewinds and checksums, whose duration depends on the database's size."""


class LocalServer:
    """Sends control requests, each with a suitable timeout."""

    def __init__(
        self,
        settings: SqliteSettings,
        client: ControlClient,
        incarnation: Callable[[], Incarnation | None],
    ) -> None:
        self._settings = settings
        self._timing = settings.timing
        self._client = client
        self._incarnation = incarnation

    async def shown(self) -> Shown:
        """Return the server's status."""
        return await self._client.observe(within_s=self._timing.health_s)

    async def do(self, request: control.Request, *, within_s: float = 0.0) -> int:
        """Run a request, allowing it `within_s` in addition to the usual command timeout."""
        return await self._client.do(request, within_s=within_s + self._timing.command_s)

    async def follow(
        self,
        primary: NodeId,
        epoch: Epoch,
        *,
        acknowledge: bool = False,
        upstream: NodeId | None = None,
        apply_until: int = 0,
    ) -> None:
        """Replicate from `upstream`, or by default from `primary`, which must be a data node.

        If `apply_until` is not 0, no record after that index is applied.
        """
        self._settings.check_peer(primary)
        incarnation = self._incarnation()
        if incarnation is None:
            raise Conflict("this node has no data", hint="Observe again.")
        await self.do(
            control.Follow(
                upstream=upstream or primary,
                upstream_address=str(self._settings.pull_addresses[upstream or primary]),
                primary_address=str(self._settings.addresses[primary]),
                epoch=epoch,
                incarnation=incarnation,
                acknowledge=acknowledge,
                apply_until=apply_until,
            )
        )

    async def rest(self) -> int:
        """Stop receiving and applying, and return the log's last index."""
        return await self.do(control.Rest())

    async def applied(self) -> Point:
        return (await self.shown()).applied

    async def is_primary(self) -> bool:
        return (await self.shown()).role is RoleNow.PRIMARY

    async def rewind(self, to: int) -> None:
        """Undo the transactions after the index `to`."""
        await self._client.do(control.Rewind(to=to), within_s=COPY_S)

    async def table_sums(self, tables: Sequence[str], at: int = 0) -> Sums:
        """Return the tables' checksums. If `at` is not 0, it must be the applied index."""
        request = control.TableSums(tables=tuple(tables), at=at)
        return await self._client.sums(request, within_s=COPY_S)

    async def snapshot(self, name: str, path: Path, bytes_per_s: int) -> Copied:
        """Copy the database to `path`, and retain the log after it under `name`."""
        request = control.Snapshot(name=name, path=str(path), bytes_per_s=bytes_per_s)
        return await self._client.copied(request, within_s=COPY_S)

    async def release(self, name: str) -> None:
        """Release the log that `snapshot` has retained under `name`."""
        await self.do(control.Release(name=name))
