"""Copies a MySQL server with the clone plugin, and streams the copy through the clone port.

The donor makes a local copy first, so the receiving node needs no running server and the transfer
has the cluster's authentication and TLS. The donor needs free space for that copy.
"""

import asyncio
import shutil
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path

from primacy.engines import clone_wire as wire
from primacy.engines.clone_transport import end_stream, send_piece
from primacy.engines.mariadb.blockers import kill
from primacy.engines.mariadb.clone import CloneServer, data_size, ends_of
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.data_checks import require_copyable
from primacy.engines.mariadb.server import maintenance_session, run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.programs import running
from primacy.errors import PrimacyError, Unavailable
from primacy.runtime.files import free_bytes
from primacy.runtime.threads import to_its_end

# `--ignore-zeros` makes tar skip the `KEEP_ALIVE` blocks that precede the archive.
UNPACK = ("tar", "--extract", "--ignore-zeros", "--no-same-owner", "--file=-", "-C")
KEEP_ALIVE = bytes(512)
"""An empty tar block, sent every second while the donor makes its copy."""
RESERVE_BYTES = 256 << 20
CLONE_S = 365 * 86400.0
"""A copy takes as long as it needs. It ends if the server does, or the receiver leaves."""
_CLONING = (
    "SELECT ID FROM information_schema.PROCESSLIST"
    " WHERE INFO LIKE 'CLONE LOCAL%outgoing-copy%' AND USER = 'primacy_maintenance'"
)


class MySqlCloneServer(CloneServer):
    """Serves copies to nodes that know the cluster secret."""

    async def _stream(self, writer: asyncio.StreamWriter, nonce: str) -> None:
        """Send a copy. The caller's `nonce` only marks MariaDB's keep-alive pieces."""
        del nonce
        folder = self._settings.layout.temporary / "outgoing-copy"
        try:
            await self._check_history()
            await self._keeping_alive(writer, self._discard(folder))
            await self._keeping_alive(writer, self._copy(folder))
            await self._check_history()
            argv = ["tar", "--create", "--sparse", "--file=-", "-C", str(folder), "."]
            async with running(argv, has_output=True, owner=self._settings.owner) as archive:
                while piece := await archive.read(wire.PIECE_BYTES):
                    await send_piece(writer, piece, ends_of(self._settings))
                await archive.succeeded()
        except PrimacyError as error:
            await end_stream(writer, error_message=error.what)
            raise
        else:  # Deleting a large copy can take longer than the receiver waits.
            await end_stream(writer, error_message="")
        finally:
            await self._discard(folder)

    async def _keeping_alive(
        self, writer: asyncio.StreamWriter, work: Coroutine[None, None, None]
    ) -> None:
        """Await `work`, and send `KEEP_ALIVE` each second so that the receiver does not give up."""
        task = asyncio.create_task(work)  # noqa: TID251 - a group would wrap its errors.
        try:
            while not (await asyncio.wait([task], timeout=1.0))[0]:
                await send_piece(writer, KEEP_ALIVE, ends_of(self._settings))
            await task
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def _copy(self, folder: Path) -> None:
        await asyncio.to_thread(require_space, self._settings)
        # Only a primary is throttled. 0 means no limit.
        limit_mb_s = self._settings.clone_from_primary_mb_s if await self._throttle() else 0

        def clone(connection: Connection) -> None:
            rows(connection, "SET GLOBAL clone_max_data_bandwidth = %s", limit_mb_s)
            rows(connection, "CLONE LOCAL DATA DIRECTORY = %s", str(folder))

        session = maintenance_session(self._settings, "clone", read_s=CLONE_S)
        try:
            await session.run(clone, within_s=CLONE_S)
        finally:
            session.reset()

    async def _discard(self, folder: Path) -> None:
        """Stop an abandoned copy, which the server would continue, and delete its files."""
        with suppress(PrimacyError, TimeoutError):
            async with asyncio.timeout(self._settings.timing.command_s):
                while await run_as_maintenance(self._settings, _stop_cloning):
                    await self._server.clock.sleep(0.1)
        await to_its_end(shutil.rmtree, folder, ignore_errors=True)


def require_space(settings: MariaDbSettings) -> None:
    """Raise unless a copy would be complete and would fit into the temporary directory."""
    require_copyable(settings)
    needed_bytes = data_size(settings.layout.data) + RESERVE_BYTES
    folder = settings.layout.temporary
    if free_bytes(folder) < needed_bytes:
        raise Unavailable(
            f"a copy needs {needed_bytes >> 20} MB of free space in {folder}",
            hint="Free some space, or mount another disk there.",
        )


def _stop_cloning(connection: Connection) -> bool:
    sessions = rows(connection, _CLONING)
    for row in sessions:
        kill(connection, row["ID"])
    return bool(sessions)
