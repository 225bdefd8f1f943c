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
    read_only: str
    """The strictest variable that disables writes."""
    accounts_table: str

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
    read_only="read_only",
    accounts_table="mysql.global_priv",
)
