"""Uploads a base backup in parallel parts, and removes one that was not finished.

The engine writes its backup as one stream. `sharing.py` stores the blocks of it that an earlier
backup lacks. The backup does not exist for readers until the caller has published its manifest
(`pins.publish`).
"""

import io
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Any, cast

from primacy.backup import pins
from primacy.backup.archive import Archive
from primacy.backup.catalog import BASES, PINS, SHARING_FORMAT, Base
from primacy.backup.sharing import SharingWriter
from primacy.backup.transfers import Transfers
from primacy.clock import Clock
from primacy.engines.archiving import BackupSource

_ID_TIME = "%Y%m%dT%H%M%SZ"


def new_base_id(wall_s: float) -> str:
    return f"{datetime.fromtimestamp(wall_s, UTC):{_ID_TIME}}-{secrets.token_hex(2)}"


def started_s(base_id: str) -> float | None:
    """When the upload of a base backup began, or None if this is not the id of one."""
    with suppress(ValueError):
        return (
            datetime.strptime(base_id.partition("-")[0], _ID_TIME).replace(tzinfo=UTC).timestamp()
        )
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Upload:
    """The parameters of one base backup."""

    id: str
    node: str
    scratch: Path
    """An empty directory for temporary files."""
    archived: int | None = None
    """A sequence that the node has reached, and after which all log is being archived."""
    parent: Base | None = None
    """The backup with which to share the blocks that have not changed."""
    progress: Callable[[int], None] = lambda _: None
    """Receives the number of bytes read so far, and may raise to stop the backup."""


def upload_base(archive: Archive, source: BackupSource, upload: Upload, clock: Clock) -> Base:
    """Upload a base backup and return its manifest, to be published once it is acknowledged.

    No part is being written any more when this returns or raises.
    """
    # If the engine cannot wait for a slow archive, pieces are kept on disk meanwhile.
    scratch = None if source.can_pause else upload.scratch
    transfers = Transfers(archive.envelope, scratch, lambda: upload.progress(out.size_bytes))
    writer = SharingWriter(archive, transfers, upload.id, upload.parent)
    out = _Output(writer.write)
    try:
        info = source.write_base(cast("IO[bytes]", out), upload.scratch, upload.archived)
        time_s = round(clock.wall_s(), 3)
        writer.finish()
    except BaseException:
        archive.storage.close()  # The transfers then stop retrying.
        transfers.abandon()
        raise
    shared = writer.shared
    return Base(
        id=upload.id,
        node=upload.node,
        info=info,
        time_s=time_s,
        parts=writer.parts,
        size_bytes=out.size_bytes,
        format=SHARING_FORMAT,
        stored_bytes=writer.stored_bytes,
        shared=shared,
        full_s=upload.parent.full_s if upload.parent and shared else time_s,
    )


def remove_unfinished(archive: Archive, base_id: str) -> None:
    """Delete what an upload that has stopped has written, unless it has a manifest."""
    storage, pin = archive.storage, PINS + base_id
    if storage.exists(f"{BASES}{base_id}.manifest"):
        return
    storage.delete_all(archive.parts_of(base_id))
    if storage.exists(pin) or archive.blocks_of(base_id):
        # It may have had a manifest that is now pruned, and later backups may use its blocks.
        archive.write(pins.DUE, [])  # If this is interrupted, the next pruning finishes it.
        storage.delete_all([pin, pin + pins.ALIVE])
        pins.collect(archive)


class _Output(io.RawIOBase):
    """The file to which an engine writes its base backup."""

    def __init__(self, take: Callable[[bytes], None]) -> None:
        self._take = take
        self.size_bytes = 0

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self.size_bytes

    def write(self, data: Any) -> int:
        self.size_bytes += len(data)
        self._take(data)
        return len(data)
