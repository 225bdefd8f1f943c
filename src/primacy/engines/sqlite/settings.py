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
"""The kernel's limit for the path of a unix socket that is bound."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """How long the engine waits for its server."""

    health_s: float = 1.0
    """A server that has not answered `observe` by then is hung."""
    command_s: float = 10.0
    """One request of a command; a disk that is slow but alive must fit."""
    drain_s: float = 30.0
    """To apply what was received; afterwards the call is made again."""
    close_doors_s: float = 4.0
    start_s: float = 600.0
    """To open log and database after a crash."""
    stop_s: float = 20.0
    """A clean stop that takes longer becomes a kill."""
    peer_s: float = 2.0
    """A question to another node, for the first answer."""
    clone_silence_s: float = 30.0
    """A clone that sends nothing for that long has failed."""


@dataclass(frozen=True, slots=True)
class SqliteLayout(Layout):
    """Where the files of one node are."""

    @property
    def control(self) -> Path:
        """The server's control socket."""
        return self.run / "control.sock"

    @property
    def secret(self) -> Path:
        """What both ends of the pull protocol prove."""
        return self.secrets / "cluster.secret"

    @property
    def pid_file(self) -> Path:
        """Of the server's process, for people and their tools."""
        return self.run / "db.pid"

    @property
    def spec(self) -> Path:
        return self.root / "server.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class SqliteSettings:
    """One node's database. The mappings of doors name all data nodes, this one included: its own
    entry is where its server, or its agent, listens."""

    cluster: str
    node: NodeId
    doors: Mapping[NodeId, Address]
    """Where clients and routers reach each server."""
    pull_doors: Mapping[NodeId, Address]
    """Where each server serves its log."""
    clone_doors: Mapping[NodeId, Address]
    """Where each agent gives copies."""
    state_dir: Path
    cluster_secret: bytes = field(repr=False)
    database: str = "db"
    """The name that clients connect to, and of the file."""
    logging: Logging = Logging.ROW
    functions: tuple[str, ...] = ()
    extensions: tuple[str, ...] = ()
    limits: Limits = field(default_factory=Limits)
    users_path: Path | None = None
    """Who may connect; None: everybody who reaches the door."""
    network: Network = PLAIN
    account: Account | None = None
    """The Unix account of the server. None: the agent's."""
    seed: Path | None = None
    """The data from which the first primary starts; None for an empty database."""
    launcher: Path | None = None
    """The socket of the host's launcher, which then starts the guards; None: the agent does."""
    page_path: Path | None = None
    """The deadline page, on tmpfs; None: a name of its own in shared memory."""
    clone_from_primary_mb_s: int = 200
    """Of its database a primary reads at most that much for a clone; 0: as fast as it can."""
    timing: Timing = field(default_factory=Timing)

    def __post_init__(self) -> None:
        if len(str(self.layout.control).encode()) > SOCKET_PATH_BYTES_MAX:
            raise Rejected(
                f"{self.layout.control} is too long for a unix socket",
                hint=f"Choose a state directory whose socket path has at most"
                f" {SOCKET_PATH_BYTES_MAX} bytes.",
            )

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
        """Where guard, agent, server and router find the deadline page of this node."""
        if self.page_path is not None:
            return self.page_path
        tag = hashlib.sha256(str(self.state_dir.absolute()).encode()).hexdigest()[:8]
        return SHARED_MEMORY / f"primacy-{self.cluster}-{self.node}-{tag}.page"

    @property
    def tls_files(self) -> ServerTlsFiles | None:
        tls, owner = self.network.tls, self.account.owner if self.account else None
        return None if tls is None else ServerTlsFiles(tls, self.state_dir, owner)

    def check_peer(self, node: NodeId) -> None:
        """`Rejected` for a node that has no database."""
        if node not in self.pull_doors:
            raise Rejected(
                f"{node} is not a data node of {self.cluster}",
                hint=f"The data nodes are {', '.join(sorted(self.pull_doors))}.",
            )
