"""The settings of one node's server, and the locations of its files.

In addition to the directories of `engines/layout.py`, the state directory holds `server.cnf`,
`start.sql`, `server.log`, `tmp/` and the socket `run/db.sock`.
"""

import hashlib
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import ClassVar

from primacy.engines import layout as engine_layout
from primacy.engines.installations import read_installations
from primacy.engines.mariadb.dialect import MARIADB_DIALECT, Dialect
from primacy.engines.mariadb.option_names import is_one_of, switch_value
from primacy.engines.programs import Owner, server_owner
from primacy.errors import Rejected
from primacy.model import Address, NodeId
from primacy.net.network import PLAIN, Network

SHARED_MEMORY = Path("/dev/shm")
SERVER_IDS_PER_NODE = 10_000_000
"""A server ID has 32 bits, enough for 400 nodes with a range of this size each."""

PROXY_NETWORKS = ("127.0.0.1/32", "::1/128")
"""Loopback. A server that is bound elsewhere adds its own host's addresses."""

EVENT_SCHEDULER = "event_scheduler"
STRICT_MODE = "innodb_strict_mode"

SOCKET_PATH_BYTES_MAX = 107
"""The kernel's limit for the path of a unix socket."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """How long the engine waits for its server."""

    health_s: float = 1.0
    """A server that does not answer `observe` within this time is hung."""
    connect_s: float = 1.0
    command_s: float = 10.0
    """The timeout of one statement, which must allow for a slow disk."""
    drain_s: float = 30.0
    """The timeout for applying the relay log before changing the upstream. The caller retries."""
    disable_writes_s: float = 4.0
    lock_wait_s: float = 1.0
    """A change of primary waits this long for a client's lock on a replica."""
    start_s: float = 600.0
    """How long a starting server, or the preparation of a copy, may make no progress."""
    stop_s: float = 20.0
    """A server is killed if its shutdown makes no progress for this long."""
    peer_s: float = 2.0
    """The timeout for the first reply from another node's server or clone port."""
    clone_silence_s: float = 30.0
    """A clone fails if nothing is transferred for this long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Programs:
    """MariaDB's own programs, by name or by path."""

    server: str = "mariadbd"
    install: str = "mariadb-install-db"
    backup: str = "mariadb-backup"
    unpack: str = "mbstream"
    binlog: str = "mariadb-binlog"
    client: str = "mariadb"

    @property
    def server_options(self) -> tuple[str, ...]:
        return ()

    @property
    def upgrade(self) -> str:
        beside = Path(self.client).with_name("mariadb-upgrade")
        return str(beside) if beside.is_absolute() else beside.name


@dataclass(frozen=True, slots=True, kw_only=True)
class ChosenPrograms(Programs):
    """The programs that an upgrade has chosen."""

    bin_dir: str

    @property
    def server_options(self) -> tuple[str, ...]:
        """Otherwise MariaDB would load the plugins and messages of the system's installation."""
        return (f"--basedir={Path(self.server).resolve().parent.parent}",)


class Layout(engine_layout.Layout):
    """The paths of one node's files."""

    __slots__ = ()

    @property
    def temporary(self) -> Path:
        """The server's private temporary directory.

        A starting server deletes every `#sql*` file there, which would crash another server that
        was using one with signal 11.
        """
        return self.root / "tmp"

    @property
    def socket(self) -> Path:
        return self.run / "db.sock"

    @property
    def checks_socket(self) -> Path:
        """Where the router asks the agent to check the results of a connection's statements.

        It sends the connection's ID in four bytes, lowest first, and gets one byte once the reply
        may pass. The ID 0 stands for all connections.
        """
        return self.root / "checks.sock"

    @property
    def pid_file(self) -> Path:
        return self.run / "db.pid"

    @property
    def config_file(self) -> Path:
        return self.root / "server.cnf"

    @property
    def start_file(self) -> Path:
        return self.root / "start.sql"

    @property
    def log_hold(self) -> Path:
        """While this file exists, binary logs are purged by the archiver instead of the server."""
        return self.root / "binlog.hold"

    @property
    def copy_hold(self) -> Path:
        """While this file exists, another node is being copied or catches up: no log expires."""
        return self.root / "binlog.copy-hold"

    @property
    def system_tables(self) -> Path:
        """The definitions of the server's grant tables, from which a dropped one is recreated."""
        return self.root / "system-tables.json"

    @property
    def position_table(self) -> Path:
        """The definition that `mysql.gtid_slave_pos` had at the server's last start."""
        return self.root / "position-table.frm"

    @property
    def server_log(self) -> Path:
        return self.root / "server.log"


@dataclass(frozen=True, slots=True, kw_only=True)
class MariaDbSettings:
    """The settings of one node. `peers` and `clone_addresses` list all data nodes, including it."""

    dialect: ClassVar[Dialect] = MARIADB_DIALECT
    program_names: ClassVar[Programs] = Programs()

    cluster: str
    node: NodeId
    server_id: int
    """The number of the node where neither its files nor a store have one: see `NodeNumber`."""
    peers: Mapping[NodeId, Address]
    clone_addresses: Mapping[NodeId, Address]
    state_dir: Path
    bind_host: str
    port: int
    cluster_secret: bytes = field(repr=False)
    unix_user: str | None = "mysql"
    """The server's user if the agent is root. Otherwise the server runs as the agent's user."""
    programs: Programs = field(default_factory=Programs)
    """The configured programs. `installed` has those that are in use."""
    delays_s: Mapping[NodeId, int] = field(default_factory=dict)
    """The nodes' apply delays, which can change while the agent runs."""
    seed: Path | None = None
    """The data from which the first primary starts; None for an empty database."""
    first_user: Path | None = None
    """The file that may name a user to be created with that data."""
    launcher: Path | None = None
    """The socket of the launcher that starts guards. If None, the agent starts them."""
    page_path: Path | None = None
    """The deadline page, on tmpfs. If None, a unique name in shared memory is used."""
    buffer_pool_bytes: int = 128 * 1024 * 1024
    connections_max: int = 500
    clone_from_primary_mb_s: int = 200
    """The highest rate at which a primary reads its files for a clone. 0 means no limit."""
    binlog_format: str = "ROW"
    network: Network = PLAIN
    log_days: int = 7
    """Binary logs older than that are removed."""
    proxy_networks: tuple[str, ...] = PROXY_NETWORKS
    """The networks from which the server accepts a PROXY header, for the local router."""
    direct_clients: tuple[str, ...] = ()
    """The networks whose clients may bypass the routers."""
    further: Mapping[str, str] = field(default_factory=dict)
    """Additional server variables, named with underscores. They come last in the option file."""
    timing: Timing = field(default_factory=Timing)

    def __post_init__(self) -> None:
        if re.search(r"[\s:*?\[\\]", str(self.state_dir)):
            raise Rejected(
                f"the server's programs cannot use the directory {str(self.state_dir)!r}",
                hint="Choose a state directory without white space or any of : * ? [ \\",
            )
        if len(str(self.layout.socket).encode()) > SOCKET_PATH_BYTES_MAX:
            raise Rejected(
                f"{self.layout.socket} is too long for a unix socket",
                hint=f"Choose a state directory whose socket path has at most"
                f" {SOCKET_PATH_BYTES_MAX} bytes.",
            )

    @property
    def delay_s(self) -> int:
        """A delayed replica never acknowledges, so its relay log may be discarded."""
        return self.delays_s.get(self.node, 0)

    @property
    def layout(self) -> Layout:
        return Layout(self.state_dir)

    @property
    def owner(self) -> Owner:
        """The IDs under which the server's utility programs run."""
        return server_owner(self.unix_user)

    @property
    def installed(self) -> Programs:
        return self.programs_of(read_installations(self.state_dir).current)

    def programs_of(self, series: str) -> Programs:
        """Return the programs that an upgrade has chosen for a major version, or the configured."""
        server = self.programs.server
        bin_dir = read_installations(self.state_dir).directory(series, server, server, self.owner)
        return self.programs_in(bin_dir) if bin_dir else self.programs

    def programs_in(self, bin_dir: str) -> ChosenPrograms:
        """Find the programs in `bin_dir`, or in the `bin`, `sbin` and `scripts` beside it."""
        given_dir = Path(bin_dir)
        places = [given_dir, *(given_dir.parent / name for name in ("bin", "sbin", "scripts"))]
        paths = {
            key: str(next((p / name for p in places if (p / name).exists()), given_dir / name))
            for key, name in asdict(self.program_names).items()
        }
        return ChosenPrograms(**paths, bin_dir=bin_dir)

    @property
    def runs_events(self) -> bool:
        """Whether the configuration enables the event scheduler."""
        return bool(switch_value(self.further.get(EVENT_SCHEDULER)))

    @property
    def is_strict(self) -> bool:
        """Whether a primary has `innodb_strict_mode` on. The last option counts, as in a file."""
        is_on = True
        for name, text in self.further.items():
            if is_one_of(name, [STRICT_MODE]):
                is_negated = name.removeprefix("loose_").startswith(("skip_", "disable_"))
                is_on = (switch_value(text) is not False) != is_negated
        return is_on

    @property
    def log_expiry_s(self) -> int:
        """The configured age at which binary logs are removed, or 0 for never."""
        days = float(self.further.get("expire_logs_days", self.log_days))
        return int(self.further.get("binlog_expire_logs_seconds", days * 86400))

    def server_id_of_start(self, starts: int) -> int:
        """Return a different server ID for each start.

        A replica ignores events with its own server ID, but it must receive its earlier
        transactions again if it truncated them and other nodes kept them.

        The lowest byte is the node's number, because it becomes the highest byte of `UUID_SHORT()`.
        Below 128, those values also fit a signed BIGINT.
        """
        range_start = self.server_id * SERVER_IDS_PER_NODE
        # The first ID in the node's range that has this lowest byte. Steps of 256 keep that byte.
        first_id = range_start + (self.server_id % 128 - range_start) % 256
        return first_id + 256 * (starts % (SERVER_IDS_PER_NODE // 256))

    @property
    def page(self) -> Path:
        """The path of the deadline page that the guard, the agent and the router share."""
        if self.page_path is not None:
            return self.page_path
        tag = hashlib.sha256(str(self.state_dir.absolute()).encode()).hexdigest()[:8]
        return SHARED_MEMORY / f"primacy-{self.cluster}-{self.node}-{tag}.page"

    def peer(self, node: NodeId) -> Address:
        """Return a node's database address. Raises `Rejected` if it is not a data node."""
        address = self.peers.get(node)
        if address is None:
            raise Rejected(
                f"{node} is not a data node of {self.cluster}",
                hint=f"The data nodes are {', '.join(sorted(self.peers))}.",
            )
        return address
