"""The database accounts that primacy creates, and their passwords.

Passwords are derived from the cluster secret, so all hosts agree on them; copies are kept in files
with mode 0600. The accounts are created with the data directory and again at every start, without
being logged; `account_repair.py` looks after them in between.
Only root has no password: it logs in through the socket, as the agent's operating-system user.

The agent uses `ADMIN` for its routine work, and `MAINTENANCE` for other tasks, such as backups and
repairs.
"""

import getpass
import hashlib
import hmac
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from primacy.engines.mariadb.config_file import quoted
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.tables import DEFINITIONS, FIRST_ROWS
from primacy.engines.node_state import replace_durably
from primacy.errors import Rejected
from primacy.model import NodeId

ADMIN = "primacy_admin"
MAINTENANCE = "primacy_maintenance"
REPLICATION_PREFIX = "primacy_repl_"
PASSWORD_VERSIONS = (2, 1)
"""The versions of the replication passwords, newest first. Old data has version 1, which was
exposed in MariaDB's general log and in MySQL's table `slave_master_info`."""
RESTORE_VALIDATION = "SET GLOBAL strict_password_validation = @was_strict"
"""The last of MariaDB's `account_statements`, which must also run if another one fails."""


@dataclass(frozen=True, slots=True)
class Login:
    """A user name and password."""

    user: str
    password: str = field(repr=False)


def login(cluster_secret: bytes, account: str, version: int = 1) -> Login:
    """Derive an account's password, 32 hexadecimal digits, from the cluster secret."""
    purpose = "mariadb-account" if version == 1 else f"mariadb-account-{version}"
    digest = hmac.new(cluster_secret, f"{purpose}:{account}".encode(), hashlib.sha256)
    return Login(account, digest.hexdigest()[:32])


def replication_account(node: NodeId) -> str:
    """Return a node's account. Each node has its own, so that it can be blocked separately."""
    return f"{REPLICATION_PREFIX}{node}"


def node_of_account(account: str) -> NodeId | None:
    """Return the node that owns a replication account, or None for any other account."""
    if not account.startswith(REPLICATION_PREFIX):
        return None
    return NodeId(account.removeprefix(REPLICATION_PREFIX))


def is_own_account(account: str) -> bool:
    """Return whether the agent or a node's receiver logs in under this name."""
    return account in (ADMIN, MAINTENANCE) or account.startswith(REPLICATION_PREFIX)


def bootstrap_sql(settings: MariaDbSettings, further: Sequence[str] = ()) -> str:
    """Return the script for `mariadb-install-db --extra-file`, with `further` statements."""
    lines = [
        "FLUSH PRIVILEGES;",
        *(f"{statement};" for statement in (*DEFINITIONS, *FIRST_ROWS)),
        *_account_lines(settings),
        *(f"{statement};" for statement in further),
        "DELETE FROM mysql.global_priv WHERE User = '' OR (User = 'mysql' AND Host = 'localhost');",
        "FLUSH PRIVILEGES;",
    ]
    return "\n".join(lines) + "\n"


def start_sql(settings: MariaDbSettings) -> str:
    """Return the `init_file` script, which restores accounts that loading a full dump replaced.

    It is not logged, because each server runs its own.
    """
    statements = ["SET SESSION sql_log_bin = 0", *cleanup_statements(settings)]
    return "\n".join([*(f"{each};" for each in statements), *_account_lines(settings)]) + "\n"


def cleanup_statements(settings: MariaDbSettings) -> list[str]:
    """Return statements that remove what is left of accounts whose rows were deleted by hand.

    As long as such an account has a grant, it can be neither created nor altered.
    """
    tables = ["db", "tables_priv"]
    if settings.dialect.engine == "mysql":
        tables.append("global_grants")
    condition = (
        "LEFT(User, 8) = 'primacy_' AND (User, Host) NOT IN"
        f" (SELECT User, Host FROM {settings.dialect.accounts_table})"
    )
    deletions = [f"DELETE FROM mysql.{table} WHERE {condition}" for table in tables]
    return [*deletions, "FLUSH LOCAL PRIVILEGES"]


def configured_start_sql(settings: MariaDbSettings) -> bytes:
    """Return the operator's own `init_file` script, which runs after the agent's."""
    name = settings.further.get("init_file")
    try:
        return (settings.layout.data / name).read_bytes() if name else b""
    except OSError as error:
        raise Rejected(
            f"cannot read the init_file {name}: {error.strerror}", hint="Correct the setting."
        ) from error


def _account_lines(settings: MariaDbSettings) -> list[str]:
    return [f"{statement};" for statement in account_statements(settings)]


def account_statements(settings: MariaDbSettings) -> list[str]:
    """Return idempotent statements that create or repair every account.

    They do not unlock a replication account, because the agent locks it to exclude its node.
    """
    lines = []
    # MAINTENANCE comes first: it runs the repair, and may need its own privileges back to go on.
    for name in (MAINTENANCE, ADMIN):
        lines += _creation(settings, name, 1, "localhost", "NONE", " ACCOUNT UNLOCK")
        lines.append(f"GRANT ALL ON *.* TO '{name}'@'localhost' WITH GRANT OPTION")
    tls_rule = "X509" if settings.network.requires_tls else "NONE"
    version = PASSWORD_VERSIONS[0]
    for name in map(replication_account, sorted(settings.peers)):
        lines += [
            *_creation(settings, name, version, "%", tls_rule, ""),
            f"GRANT REPLICATION SLAVE, {settings.dialect.connection_admin} ON *.* TO '{name}'@'%'",
            f"GRANT SELECT ON primacy.* TO '{name}'@'%'",
        ]
    if settings.dialect.engine != "mariadb":
        return lines
    strict = "strict_password_validation"  # With a validation plugin, it refuses every hash.
    relax_validation = [f"SET @was_strict = @@global.{strict}", f"SET GLOBAL {strict} = 0"]
    return [*relax_validation, *lines, RESTORE_VALIDATION]


def write_secrets(folder: Path, cluster_secret: bytes, node: NodeId, version: int = 1) -> None:
    """Write each of this host's passwords to a 0600 file, for operators and mariadb-backup."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, its_version in ((ADMIN, 1), (MAINTENANCE, 1), (replication_account(node), version)):
        path = folder / f"{name}.password"
        content = login(cluster_secret, name, its_version).password.encode() + b"\n"
        if not path.exists() or path.read_bytes() != content:
            replace_durably(path, content)


def client_file(login_: Login, *, socket: Path, data: Path) -> bytes:
    """Return an option file for MariaDB's tools, which keeps the password off the command line."""
    return (
        f"[client]\nuser={login_.user}\npassword={login_.password}\n"
        f"socket={quoted(str(socket))}\n"
        f"[mariadb-backup]\ndatadir={quoted(str(data))}\n"
    ).encode()


def agent_user() -> str:
    """Return the operating-system user that may log in as root."""
    return getpass.getuser()


def _creation(
    settings: MariaDbSettings, name: str, version: int, host: str, tls_rule: str, lock: str
) -> list[str]:
    """Return the statements that create an account, or reset an existing one.

    `version` is that of its password, `tls_rule` its REQUIRE clause, and `lock` any ACCOUNT clause.
    """
    password = login(settings.cluster_secret, name, version).password
    account = f"'{name}'@'{host}' {settings.dialect.credentials(password)}"
    limits = (
        "MAX_QUERIES_PER_HOUR 0 MAX_UPDATES_PER_HOUR 0 MAX_CONNECTIONS_PER_HOUR 0"
        f" {settings.dialect.account_limits}"
    )
    return [
        f"CREATE USER IF NOT EXISTS {account}",
        f"ALTER USER {account} REQUIRE {tls_rule} WITH {limits} PASSWORD EXPIRE NEVER{lock}",
    ]
