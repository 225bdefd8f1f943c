"""The definitions of the tables in the `primacy` database. Every statement is safe to repeat."""

DEFINITIONS = (
    "CREATE DATABASE IF NOT EXISTS primacy",
    """CREATE TABLE IF NOT EXISTS primacy.epochs (
  epoch BIGINT UNSIGNED NOT NULL PRIMARY KEY,
  node VARCHAR(64) NOT NULL,
  sequence BIGINT UNSIGNED NOT NULL
) ENGINE=InnoDB COMMENT='where each epoch begins in the log: replicated'""",
    """CREATE TABLE IF NOT EXISTS primacy.heartbeat (
  id TINYINT UNSIGNED NOT NULL PRIMARY KEY,
  n BIGINT UNSIGNED NOT NULL
) ENGINE=InnoDB COMMENT='numbered heartbeats of the primary: replicated'""",
    """CREATE TABLE IF NOT EXISTS primacy.marker (
  id TINYINT UNSIGNED NOT NULL PRIMARY KEY,
  n BIGINT UNSIGNED NOT NULL
) ENGINE=InnoDB COMMENT='marker rows of changes of the sync set: replicated'""",
    """CREATE TABLE IF NOT EXISTS primacy.health (
  id TINYINT UNSIGNED NOT NULL PRIMARY KEY,
  n BIGINT UNSIGNED NOT NULL
) ENGINE=InnoDB COMMENT='is this server able to write: local, never replicated'""",
)
FIRST_ROWS = (
    "REPLACE INTO primacy.heartbeat VALUES (1, 0)",
    "REPLACE INTO primacy.marker VALUES (1, 0)",
    "REPLACE INTO primacy.health VALUES (1, 0)",
)
