"""A copy of the TLS files for a database server that runs as another user.

The server gets a certificate of its own, which primacy's ports refuse, so that it cannot act as a
node. If the node has no such certificate, the server gets the node's.

The copy is in STATE_DIR/tls. Its file `loaded` records which contents the server has loaded;
certificate rotation waits for that before it continues.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from primacy.clock import Clock
from primacy.errors import PrimacyError
from primacy.net.tls import Tls
from primacy.runtime.files import make_open_folder, replace_file
from primacy.telemetry import Event, Sink

CHECK_EVERY_S = 1.0


@dataclass(frozen=True, slots=True)
class ServerTlsFiles:
    """Copies `source` below `state_dir`, for the user and group `owner`."""

    source: Tls
    state_dir: Path
    owner: tuple[int, int] | None = None
    needs_node_key: bool = False
    """Give the server the node's certificate.

    SQLite's server needs it, because it replicates through primacy's own ports.
    """

    @property
    def ca(self) -> Path:
        return self.state_dir / "tls" / "ca.crt"

    @property
    def pem(self) -> Path:
        """The certificate chain and the private key, in one file."""
        return self.ca.with_name("server.pem")

    def install(self) -> str:
        """Bring the copy up to date and return its digest. Call it before the server starts."""
        make_open_folder(self.ca.parent)
        contents = self._contents()
        for path, content in zip((self.ca, self.pem), contents, strict=True):
            is_same = path.exists() and path.read_bytes() == content
            if not is_same or (self.owner and path.stat().st_uid != self.owner[0]):
                replace_file(path, [content], owner=self.owner)
        return _digest(contents)

    def is_loaded(self) -> bool:
        """Whether the server has loaded the current files, or uses no copy."""
        return not self.pem.exists() or self._loaded() == _digest(self._contents())

    async def keep_current(
        self, reload: Callable[[], Awaitable[object]] | None, clock: Clock, events: Sink
    ) -> None:
        """Copy changed files and call `reload`, until cancelled. A failed reload is repeated."""
        reported = ""
        while True:
            try:
                if digest := await asyncio.to_thread(self._install_unloaded):
                    if reload is not None:
                        await reload()
                    await asyncio.to_thread(self.ca.with_name("loaded").write_text, digest)
                reported = ""
            except (OSError, PrimacyError) as error:
                if str(error) != reported:
                    reported = str(error)
                    events(Event("tls-reload-failed", {"reason": reported}))
            await clock.sleep(CHECK_EVERY_S)

    def _install_unloaded(self) -> str:
        """Update the copy, and return its digest, or "" if the server has already loaded it."""
        digest = self.install()
        return "" if digest == self._loaded() else digest

    def _loaded(self) -> str:
        path = self.ca.with_name("loaded")
        return path.read_text() if path.exists() else ""

    def _contents(self) -> tuple[bytes, bytes]:
        source = self.source
        if not self.needs_node_key and Path(source.database.cert_file).exists():
            source = source.database
        own = (Path(each).read_bytes() for each in (source.cert_file, source.key_file) if each)
        return Path(source.ca_file).read_bytes(), b"\n".join(own)


def _digest(contents: tuple[bytes, bytes]) -> str:
    return hashlib.sha256(b"".join(contents)).hexdigest()
