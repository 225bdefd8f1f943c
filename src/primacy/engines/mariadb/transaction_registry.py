"""Makes the server refuse tables that are versioned by transaction ID.

It logs their changes as statements, so replicas compute values of their own, and a write from a
trigger stops them. Without `mysql.transaction_registry`, every such write fails, while the tables
can still be read and altered. After one failure the server refuses to create them too, until it
restarts. `PROBE` causes that failure, because a replica that has had one would stop at a definition
which its primary has accepted.

A new cluster begins without the registry. Imported data, `mariadb-upgrade` and dumps bring it back.
Only a primary removes it, without logging that, because a replica may have such writes to apply.
"""

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.settings import MariaDbSettings

DROP = "DROP TABLE mysql.transaction_registry"
PROBE = (
    "BEGIN NOT ATOMIC DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0;"
    " CREATE TABLE primacy.probe (n INT PRIMARY KEY, s BIGINT UNSIGNED AS ROW START,"
    " e BIGINT UNSIGNED AS ROW END, PERIOD FOR SYSTEM_TIME (s, e)) WITH SYSTEM VERSIONING;"
    " INSERT INTO primacy.probe (n) VALUES (1); DROP TABLE primacy.probe; END"
)
_FORMER = "former_transaction_registry"


def has_registry(settings: MariaDbSettings) -> bool:
    return (settings.layout.data / "mysql" / "transaction_registry.frm").exists()


def remove_registry(connection: Connection) -> None:
    """Keep any rows under another name, since only they have the times of the tables' history."""
    rows(connection, "SET SESSION sql_log_bin = 0, lock_wait_timeout = 0")
    is_used = bool(rows(connection, "SELECT 1 FROM mysql.transaction_registry LIMIT 1"))
    if is_used and not rows(connection, f"SHOW TABLES FROM mysql LIKE '{_FORMER}'"):
        rows(connection, f"RENAME TABLE mysql.transaction_registry TO mysql.{_FORMER}")
    else:
        rows(connection, DROP)
    rows(connection, PROBE)
