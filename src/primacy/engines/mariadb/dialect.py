"""The names and statements that differ between MariaDB and MySQL in the code that they share."""

from collections.abc import Callable
from dataclasses import dataclass

from primacy.engines.mariadb.password_hashes import native_hash


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialect:
    """One server family's spelling of replication variables and statements."""

    engine: str
    source: str
    """The word for the sending side in variable names."""
    replica: str
    """The word for the receiving side in variable names and statements."""
    accounts_table: str
    password_hash: Callable[[str], str]
    hash_clause: str
    """The words that give an account the hash which follows them."""
    account_limits: str
    """The limits of primacy's accounts, beside those that both servers have."""
    connection_admin: str
    """The privilege that exempts an account from `init_connect` and from connection limits."""
    reload_tls: str
    all_channels: str
    """The statement that lists the replication connections of every name."""
    set_delay: tuple[str, ...]
    """Statements that change the replication delay to `{}` seconds, while the receiver runs."""
    local_tables: tuple[str, ...]
    """Tables with one server's own state, which a dump replaces. MySQL's replicas ignore them."""

    def credentials(self, password: str) -> str:
        """Return the clause that gives an account a password."""
        return f"{self.hash_clause} '{self.password_hash(password)}'"

    @property
    def ack_switch(self) -> str:
        """The variable that makes a replica acknowledge."""
        return f"rpl_semi_sync_{self.replica}_enabled"

    @property
    def wait_switch(self) -> str:
        """The variable that makes commits wait for acknowledgements."""
        return f"rpl_semi_sync_{self.source}_enabled"


MARIADB_DIALECT = Dialect(
    engine="mariadb",
    source="master",
    replica="slave",
    accounts_table="mysql.global_priv",
    password_hash=native_hash,
    hash_clause="IDENTIFIED BY PASSWORD",
    account_limits="MAX_USER_CONNECTIONS 0 MAX_STATEMENT_TIME 0",
    connection_admin="CONNECTION ADMIN",
    reload_tls="FLUSH LOCAL SSL",
    all_channels="SHOW ALL SLAVES STATUS",
    set_delay=("STOP SLAVE",),  # The agent then replays what is due and attaches anew.
    local_tables=("mysql.gtid_slave_pos",),
)
