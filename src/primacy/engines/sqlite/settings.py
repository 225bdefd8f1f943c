"""Settings and file locations of the SQLite engine, in addition to `engines/layout.py`.

data/                    the database and its log
run/control.sock         the server's control socket
secrets/cluster.secret   the secret that authenticates replication
server.json              the server's startup settings
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from primacy.engines.layout import Layout
from primacy.engines.sqlite.privileges import Account
from primacy.engines.sqlite.server.spec import Limits
from primacy.engines.sqlite.storage.connection import Logging, StorageSettings
from primacy.engines.tls_files import ServerTlsFiles
from primacy.errors import Rejected
from primacy.model import Address, NodeId
from primacy.net.network import PLAIN, Network

SHARED_MEMORY = Path("/dev/shm")

SOCKET_PATH_BYTES_MAX = 107
"""The kernel's limit on the path of a Unix socket."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """How long the engine waits for its server."""

    health_s: float = 1.0
    """A server that does not answer `observe` within this time counts as hung."""
    command_s: float = 10.0
    """The limit for one control request. It must allow for a slow but working disk."""
    drain_s: float = 30.0
    """The limit for one attempt to apply the received log. The caller then retries."""
    disable_writes_s: float = 4.0
    start_s: float = 600.0
    """The limit for opening the log and the database, including crash recovery."""
    stop_s: float = 20.0
    """The server is killed if a clean stop takes longer."""
    peer_s: float = 2.0
    """The limit for another node's first response."""
    clone_silence_s: float = 30.0
    """A clone fails if no data arrives for this long."""


@dataclass(frozen=True, slots=True)
class SqliteLayout(Layout):
    """Where the files of one node are."""

    @property
    def control(self) -> Path:
        """The server's control socket."""
        return self.run / "control.sock"

    @property
    def secret(self) -> Path:
        """The file with the secret that authenticates the pull protocol."""
        return self.secrets / "cluster.secret"

    @property
    def pid_file(self) -> Path:
        """The file with the server's process ID, for operators and their tools."""
        return self.run / "db.pid"

    @property
    def spec(self) -> Path:
        return self.root / "server.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class SqliteSettings:
    """The settings of one node's database.

    The address mappings list all data nodes, and this node listens on its own entries.
    """

    cluster: str
    node: NodeId
    addresses: Mapping[NodeId, Address]
    """Where clients and routers reach each server."""
    pull_addresses: Mapping[NodeId, Address]
    """Where each server serves its log."""
    clone_addresses: Mapping[NodeId, Address]
    """Where each agent serves clones."""
    state_dir: Path
    cluster_secret: bytes = field(repr=False)
    database: str = "db"
    """The name that clients connect to, which also names the database file."""
    logging: Logging = Logging.ROW
    functions: tuple[str, ...] = ()
    extensions: tuple[str, ...] = ()
    limits: Limits = field(default_factory=Limits)
    delays_s: Mapping[NodeId, int] = field(default_factory=dict)
    """The nodes' apply delays, which can change while the agent runs."""
    users_path: Path | None = None
    """The users file. If None, no password is required."""
    network: Network = PLAIN
    account: Account | None = None
    """The Unix account of the server. None: the agent's."""
    seed: Path | None = None
    """The data from which the first primary starts; None for an empty database."""
    launcher: Path | None = None
    """The socket of the launcher that starts the guard. If None, the agent starts it."""
    page_path: Path | None = None
    """The deadline page, on tmpfs. If None, a unique name in shared memory is used."""
    clone_from_primary_mb_s: int = 200
    """The rate limit for a clone from a primary, or 0 for none."""
    timing: Timing = field(default_factory=Timing)

    def __post_init__(self) -> None:
        if len(str(self.layout.control).encode()) > SOCKET_PATH_BYTES_MAX:
            raise Rejected(
                f"{self.layout.control} is too long for a unix socket",
                hint=f"Choose a state directory whose socket path has at most"
                f" {SOCKET_PATH_BYTES_MAX} bytes.",
            )

    @property
    def delay_s(self) -> int:
        return self.delays_s.get(self.node, 0)

    @property
    def layout(self) -> SqliteLayout:
        return SqliteLayout(self.state_dir)

    @property
    def storage(self) -> StorageSettings:
        return StorageSettings(
            logging=self.logging, functions=self.functions, extensions=self.extensions
        )

    @property
    def page(self) -> Path:
        """The path of the deadline page that the guard, agent, server and router share."""
        if self.page_path is not None:
            return self.page_path
        tag = hashlib.sha256(str(self.state_dir.absolute()).encode()).hexdigest()[:8]
        return SHARED_MEMORY / f"primacy-{self.cluster}-{self.node}-{tag}.page"

    @property
    def tls_files(self) -> ServerTlsFiles | None:
        tls = self.network.tls
        if tls is None:
            return None
        owner = self.account.owner if self.account else None
        return ServerTlsFiles(tls, self.state_dir, owner, needs_node_key=True)

    def check_peer(self, node: NodeId) -> None:
        """Raise `Rejected` unless `node` is a data node."""
        if node not in self.pull_addresses:
            raise Rejected(
                f"{node} is not a data node of {self.cluster}",
                hint=f"The data nodes are {', '.join(sorted(self.pull_addresses))}.",
            )
