"""The JSON file with which a SQLite server is started."""

from pathlib import Path

import msgspec

from primacy.engines.sqlite.privileges import Account
from primacy.engines.sqlite.storage.connection import Logging, StorageSettings
from primacy.errors import Rejected
from primacy.net.network import PLAIN, Network

BARRED_FILE = "clients-barred"
"""While this file exists in the node's state directory, the server serves no client.

The agent keeps it while the data is known to be wrong, so it also holds across a restart.
"""

SPEC_BYTES_MAX = 64 << 10


class Limits(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The server's size and time limits."""

    connections_max: int = 1000
    readers: int = 8
    """The number of reader threads."""
    login_s: float = 5.0
    transaction_idle_s: float | None = None
    """A write transaction that is idle for this long is rolled back. For None, see
    `transaction_limits.py`."""
    transaction_total_s: float | None = None
    """The same for a write transaction that is open for this long."""
    read_idle_s: float = 120.0
    """The idle limit of a cursor or read-only transaction, which prevents WAL truncation."""
    read_total_s: float = 300.0
    statement_s: float = 30.0
    """The time limit of one request on the writer, during which all others wait."""
    transaction_bytes_max: int = StorageSettings().transaction_bytes_max
    waiting_max: int = 4096
    """The limit on requests queued for the writer. Further ones are refused."""
    group_max: int = 1024
    """The limit on transactions in one group commit."""
    requests_keep_s: float = 86_400.0
    """How long results are stored for idempotency keys."""
    log_keep_bytes: int = 1 << 30
    """How much log to retain. Older files are purged once they are applied and have no hold."""
    reserve_bytes: int = 64 << 20
    """Writes are refused with less free space than this.

    Logged changes must also fit in the database, and a log that cannot be written stops the node.
    """
    apply_delay_s: int = 0
    """A replica applies a record no sooner than this after its commit."""


class PullSpec(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The replication address, and the file with the secret that authenticates both ends."""

    host: str
    port: int
    secret_path: str


class Spec(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    cluster: str
    node: str
    directory: str
    """The directory of the database file and the log."""
    database: str = "db"
    host: str = "127.0.0.1"
    port: int = 3306
    epoch: int = 0
    """If above 0, start as the primary of this epoch. Otherwise start read-only."""
    leader: str = ""
    """The HOST:PORT of the primary to which clients are redirected, if known."""
    users_path: str = ""
    """The users file (see `scram.py`). If empty, no password is required."""
    user_changes_path: str = ""
    """The changes made with `primacy user`. The server follows this file while it runs."""
    allowed_path: str = ""
    """The file with the client addresses to admit. If empty, all are."""
    network: Network = PLAIN
    account: Account | None = None
    """The Unix account that a server started as root changes to."""
    page_path: str = ""
    """The deadline page. If empty, there is no guard and responses are never withheld."""
    pull: PullSpec | None = None
    """None if this node does not replicate."""
    control_path: str = ""
    """The Unix socket for the agent's requests (see `control.py`), or "" if there is no agent."""
    logging: Logging = Logging.ROW
    functions: tuple[str, ...] = ()
    extensions: tuple[str, ...] = ()
    limits: Limits = Limits()
    overruled_epoch: int = 0
    """If above 0, records up to this epoch are applied even where they do not match the rows."""

    @property
    def database_path(self) -> Path:
        return Path(self.directory) / f"{self.database}.sqlite"

    @property
    def log_path(self) -> Path:
        return Path(self.directory) / "log"

    @property
    def storage(self) -> StorageSettings:
        state_dir = Path(self.directory).parent if self.control_path else None
        return StorageSettings(
            logging=self.logging,
            state_dir=state_dir,
            # The storage layer needs -1 for none, since it compares epochs with `<=`.
            overruled_epoch=self.overruled_epoch or -1,
            transaction_bytes_max=self.limits.transaction_bytes_max,
            reserve_bytes=self.limits.reserve_bytes,
            functions=self.functions,
            extensions=self.extensions,
        )


def read_spec(path: Path) -> Spec:
    """Read and validate the file. Raises `Rejected` with the problems found."""
    try:
        raw = path.read_bytes()
        spec = msgspec.json.decode(raw[: SPEC_BYTES_MAX + 1], type=Spec)
    except OSError as error:
        raise Rejected(f"{path} cannot be read: {error}", hint="Name the server's file.") from error
    except msgspec.DecodeError as error:  # Includes `ValidationError`.
        raise Rejected(
            f"{path} is not a server's specification: {error}", hint="Fix it."
        ) from error
    problems = _problems(spec)
    if problems:
        raise Rejected(f"{path}: {'; '.join(problems)}", hint="Fix the file.")
    return spec


def _problems(spec: Spec) -> list[str]:
    limits = spec.limits
    is_database_name_valid = spec.database.replace("-", "_").isidentifier()
    pull_port = spec.pull.port if spec.pull else 0
    # Each message, with the condition that must hold for it not to be reported.
    checks = {
        "node and cluster must have names": bool(spec.node and spec.cluster),
        "database must consist of letters, digits, - and _": is_database_name_valid,
        f"port = {spec.port}: must be from 1 to 65535": 0 < spec.port < 65536,
        f"pull.port = {pull_port}: must be from 1 to 65535": spec.pull is None
        or 0 < pull_port < 65536,
        f"epoch = {spec.epoch}: must not be negative": spec.epoch >= 0,
        f"readers = {limits.readers}: must be from 1 to 64": 1 <= limits.readers <= 64,
        f"group_max = {limits.group_max}: must be at least 1": limits.group_max >= 1,
        "every time limit must be above 0": all(
            limit_s is None or limit_s > 0
            for limit_s in (
                limits.login_s,
                limits.transaction_idle_s,
                limits.transaction_total_s,
                limits.read_idle_s,
                limits.read_total_s,
                limits.statement_s,
                limits.requests_keep_s,
            )
        ),
    }
    return [what for what, holds in checks.items() if not holds]
