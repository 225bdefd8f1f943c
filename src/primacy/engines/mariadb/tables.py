"""The definitions of the tables in the `primacy` database. Every statement is safe to repeat.

`TABLES` always exist. Apart from `epochs`, each is a counter with one row, which the agent updates
in order to make a write.
"""


def _with_one_row(name: str, column: str, comment: str) -> str:
    return f"""CREATE TABLE IF NOT EXISTS primacy.{name} (
  id TINYINT UNSIGNED NOT NULL,
  {column} NOT NULL,
  PRIMARY KEY (id)
) ENGINE=InnoDB COMMENT='{comment}'"""


def first_row(table: str) -> str:
    return f"REPLACE INTO primacy.{table} (id, n) VALUES (1, 0)"


_COUNTERS = {
    "heartbeat": "numbered heartbeats of the primary: replicated",
    "marker": "marker rows of changes of the sync set: replicated",
    "health": "is this server able to write: local, never replicated",
}

BEAT = "UPDATE primacy.heartbeat SET n = n + 1 WHERE id = 1"
CREATE_DATABASE = "CREATE DATABASE IF NOT EXISTS primacy"
TABLES = {
    "epochs": """CREATE TABLE IF NOT EXISTS primacy.epochs (
  epoch BIGINT UNSIGNED NOT NULL,
  node VARCHAR(64) NOT NULL,
  sequence BIGINT UNSIGNED NOT NULL,
  PRIMARY KEY (epoch)
) ENGINE=InnoDB COMMENT='where each epoch begins in the log: replicated'""",
    **{name: _with_one_row(name, "n BIGINT UNSIGNED", why) for name, why in _COUNTERS.items()},
}
EVENTS_TABLE = _with_one_row("events", "states LONGBLOB", "which events are enabled: replicated")
"""It is created with the first scheduled event."""
SEQUENCES_TABLE = """CREATE TABLE IF NOT EXISTS primacy.sequences (
  db VARCHAR(64) COLLATE utf8mb4_bin NOT NULL,
  name VARCHAR(64) COLLATE utf8mb4_bin NOT NULL,
  reserved DECIMAL(20) NOT NULL,
  cycles BIGINT NOT NULL,
  steps BIGINT NOT NULL,
  final_at BIGINT UNSIGNED NOT NULL,
  PRIMARY KEY (db, name)
) ENGINE=InnoDB COMMENT='what each sequence has reserved: replicated'"""
"""It is created with the first sequence, on MariaDB."""
CHECKS_TABLE = """CREATE TABLE IF NOT EXISTS primacy.checks (
  id VARCHAR(32) NOT NULL,
  ident VARCHAR(32) NOT NULL,
  as_of VARCHAR(32) NOT NULL,
  hash VARCHAR(100) NOT NULL,
  made_by VARCHAR(300) NOT NULL,
  differs TINYINT NOT NULL,
  may_repair TINYINT NOT NULL,
  expires_s BIGINT,
  PRIMARY KEY (id),
  KEY `expiry` (expires_s)
) ENGINE=InnoDB CHARSET=ascii COMMENT='the checks of schema changes: partly local'"""
"""It is created with the first check (`verification/statements/`)."""

DEFINITIONS = (CREATE_DATABASE, *TABLES.values())
FIRST_ROWS = tuple(map(first_row, _COUNTERS))
