"""The names and statements that differ between MariaDB and MySQL in the code that they share."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialect:
    """One server family's spelling of replication variables and statements."""

    engine: str
    source: str
    """The word for the sending side in variable names."""
    replica: str
    """The word for the receiving side in variable names and statements."""
    accounts_table: str
    admin_privileges: str
    reload_tls: str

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
    admin_privileges="REPLICATION SLAVE, REPLICATION SLAVE ADMIN, REPLICATION MASTER ADMIN,"
    " SLAVE MONITOR, BINLOG MONITOR, BINLOG ADMIN, BINLOG REPLAY, READ ONLY ADMIN,"
    " CONNECTION ADMIN, PROCESS, RELOAD, SHUTDOWN, CREATE USER",
    reload_tls="FLUSH LOCAL SSL",
    accounts_table="mysql.global_priv",
)
