"""Makes a server a site, and reads what a site holds.

A *site* is a cluster that exchanges writes with other clusters. It writes in a GTID *domain* of its
own, and a *link* is its replication from another site. The database `primacy_site` has these
replicated tables:

- `origins`: every domain that has been a site.
- `repairs`: how often each domain has resolved conflicts, and what it had applied the last time.
- `resolved`: the winning and losing versions of each repaired row.

The others are local, since connections here have `sql_log_bin = 0`:

- `local`: this site.
- `seen`: the sites that it has heard of before their rows arrived.
- `checked`: how far each link has been checked for conflicts.
- `conflicts`: the open conflicts.
"""

import secrets
from collections.abc import Collection, Mapping
from hashlib import blake2b
from typing import NamedTuple

from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.base_tables import held_table
from primacy.engines.mariadb.blockers import kill
from primacy.engines.mariadb.connection import Connection, Row, rows, value
from primacy.engines.mariadb.gtid import DOMAIN, parse_list
from primacy.engines.mariadb.observe import unless_missing
from primacy.engines.mariadb.sites.identity import SITES_MAX, Identity
from primacy.errors import Rejected, Unavailable
from primacy.sqlwire.quoting import backquoted

DATABASE = "primacy_site"
ACCOUNT = "primacy_link"
"""Other sites inspect this one with this account, and replicate with one that has their name."""

_COLUMNS = "domain INT UNSIGNED PRIMARY KEY, name VARCHAR(64) NOT NULL, number INT NOT NULL"
_SHOWN = "time_s BIGINT, table_name VARCHAR(129), site VARCHAR(64), versions LONGTEXT"
_DEFINITIONS = (
    f"origins({_COLUMNS})",
    "repairs(domain INT UNSIGNED PRIMARY KEY, serial BIGINT, position TEXT)",
    "resolved(id BIGINT PRIMARY KEY AUTO_INCREMENT, row_id CHAR(32), position TEXT,"
    f" {_SHOWN}, KEY (row_id))",
    f"local({_COLUMNS}, baseline TEXT NOT NULL)",
    f"seen({_COLUMNS})",
    "checked(domain INT UNSIGNED, link VARCHAR(64), position TEXT, PRIMARY KEY (domain, link))",
    f"conflicts(row_id CHAR(32), domain INT UNSIGNED, sequence BIGINT, {_SHOWN},"
    " encoded LONGBLOB, PRIMARY KEY (row_id, domain, sequence))",
)
_TABLES = (
    "SELECT TABLE_SCHEMA AS db, TABLE_NAME AS name FROM information_schema.TABLES"
    " WHERE TABLE_TYPE IN ('BASE TABLE', 'SYSTEM VERSIONED') AND TABLE_SCHEMA NOT IN"
    " ('mysql', 'sys', 'performance_schema', 'primacy', 'primacy_site') ORDER BY 1, 2"
)
_CLIENTS = (
    "SELECT ID FROM information_schema.PROCESSLIST WHERE USER NOT LIKE 'primacy\\_%'"
    " AND USER NOT IN ('system user', 'event_scheduler')"
)


class Origin(NamedTuple):
    """A present or former site: its GTID domain, its name and its auto-increment offset."""

    domain: int
    name: str
    number: int


def local_origin(sql: Connection) -> Origin | None:
    """Return this site, or None if the server is not a site."""
    return next(iter(_origins(sql, "local")), None)


def origins(sql: Connection) -> set[Origin]:
    """Return all present and former sites that this server knows of."""
    return _origins(sql, "local") | _origins(sql, "origins") | _origins(sql, "seen")


def origin_name(sql: Connection, domain: int) -> str:
    return next((each.name for each in origins(sql) if each.domain == domain), "unknown")


def _origins(sql: Connection, table: str) -> set[Origin]:
    found = unless_missing(lambda: rows(sql, f"SELECT * FROM primacy_site.{table}")) or []
    return {Origin(int(str(r["domain"])), str(r["name"]), int(str(r["number"]))) for r in found}


def free_number(known: Collection[Origin], name: str, wanted: int = 1) -> int:
    """Choose an auto-increment offset for a site, `wanted` if possible.

    Prefer a number that no site ever had to one that an earlier site of this name had.
    """
    for taken in ({it.number for it in known}, {it.number for it in known if it.name != name}):
        if free := set(range(1, SITES_MAX + 1)) - taken:
            return wanted if wanted in free else min(free)
    raise Rejected(f"there can be {SITES_MAX} MariaDB sites", hint="Reuse a removed site's name.")


def baseline(sql: Connection) -> str:
    return str(value(sql, "SELECT baseline FROM primacy_site.local"))


def positions(sql: Connection) -> dict[int, int]:
    """The last sequence of each site's domain in the server's log."""
    return _by_domain(value(sql, "SELECT @@global.gtid_binlog_pos"))


def snapshot_positions(sql: Connection) -> dict[int, int]:
    """As `positions`, for the snapshot of the open transaction."""
    file, offset = (row["Value"] for row in rows(sql, "SHOW STATUS LIKE 'Binlog_snapshot_%'"))
    return positions_at(sql, str(file), int(str(offset)))


def positions_at(sql: Connection, file: str, offset: int) -> dict[int, int]:
    """As `positions`, for an earlier place in the log."""
    return _by_domain(value(sql, "SELECT BINLOG_GTID_POS(%s, %s)", file, offset))


def _by_domain(position: object) -> dict[int, int]:
    return {it.domain: it.sequence for it in parse_list(str(position or "")) if it.domain != DOMAIN}


def set_variables(sql: Connection, variables: Mapping[str, int | str]) -> None:
    """Set global variables. If any changes, disconnect the clients, which keep the old values."""
    now = rows(sql, "SELECT " + ", ".join(f"@@global.{name} AS {name}" for name in variables))[0]
    if changed := {name: each for name, each in variables.items() if now[name] != each}:
        rows(sql, "SET " + ", ".join(f"GLOBAL {name} = %s" for name in changed), *changed.values())
        for row in rows(sql, _CLIENTS):
            kill(sql, row["ID"])


def create_tables(sql: Connection) -> None:
    """Create the database `primacy_site`.

    It is logged only in domain 0, so that a restore has it and no other site receives it.
    """
    rows(sql, "SET sql_log_bin = (@@gtid_domain_id = 0)")
    rows(sql, "CREATE OR REPLACE DATABASE primacy_site CHARACTER SET utf8mb4")
    for definition in _DEFINITIONS:
        rows(sql, f"CREATE TABLE primacy_site.{definition}")
    rows(sql, "SET sql_log_bin = 0")


def set_baseline(sql: Connection) -> None:
    """Record the *baseline*, an id of the data with which this site began.

    If the server has no rows and no site's transactions, it is a hash of the tables' definitions,
    so that empty sites with the same tables agree. Otherwise it is random.
    """
    tables = _tables(sql).values()
    if positions(sql) or any(_read(sql, "SELECT 1 FROM {} LIMIT 1", each) for each in tables):
        start = secrets.token_hex(8)
    else:
        schema = [(each, _read(sql, "SHOW COLUMNS FROM {}", each)) for each in tables]
        start = blake2b(repr(schema).encode(), digest_size=8).hexdigest()
    # `set_local` fills in the domain, the name and the number.
    rows(sql, "INSERT INTO primacy_site.local VALUES (0, '', 0, %s)", start)


def set_local(sql: Connection, name: str, identity: Identity) -> None:
    update = "UPDATE primacy_site.local SET domain = %s, name = %s, number = %s"
    rows(sql, update, identity.domain, name, identity.number)


def remember(sql: Connection, others: Collection[Origin]) -> None:
    """Enter other sites in the local table `seen`."""
    for each in others:
        rows(sql, "REPLACE INTO primacy_site.seen VALUES (%s, %s, %s)", *each)


def announce(sql: Connection) -> None:
    """Enter this site in the `origins` of all sites."""
    for own in _origins(sql, "local") - _origins(sql, "origins"):
        rows(sql, "SET sql_log_bin = 1, gtid_domain_id = %s", own.domain)
        rows(sql, "REPLACE INTO primacy_site.origins VALUES (%s, %s, %s)", *own)
        rows(sql, "SET sql_log_bin = 0")


def create_account(sql: Connection, account: Login, privilege: str) -> None:
    for verb in ("CREATE USER IF NOT EXISTS", "ALTER USER"):
        rows(sql, f"{verb} %s@'%%' IDENTIFIED BY %s", account.user, account.password)
    rows(sql, f"GRANT {privilege} ON *.* TO %s@'%%'", account.user)


def drop_accounts(sql: Connection, *, keep: Collection[str]) -> None:
    """Drop the accounts of other sites, and end their connections."""
    pattern = f"^{ACCOUNT}(_|$)"
    for row in rows(sql, "SELECT User, Host FROM mysql.global_priv WHERE User RLIKE %s", pattern):
        if row["User"] not in keep:
            rows(sql, "DROP USER %s@%s", row["User"], row["Host"])
    sessions = "SELECT ID, USER FROM information_schema.PROCESSLIST WHERE USER RLIKE %s"
    for row in rows(sql, sessions, pattern):
        if row["USER"] not in keep:
            kill(sql, row["ID"])


def checksums(sql: Connection) -> dict[str, tuple[int, str]]:
    """Return the number of rows and the checksum of each application table."""
    return {
        name: (
            int(str(_read(sql, "SELECT COUNT(*) AS n FROM {}", table)[0]["n"])),
            str(rows(sql, f"CHECKSUM TABLE {table} EXTENDED")[0]["Checksum"]),
        )
        for name, table in _tables(sql).items()
    }


def _read(sql: Connection, statement: str, table: str) -> list[Row]:
    """Run a statement with the table in place of `{}`, while the table cannot be dropped."""
    with held_table(sql, table) as is_table:
        if not is_table:
            raise Unavailable(f"the table {table} was dropped meanwhile", hint="Try again.")
        return rows(sql, statement.format(table))


def _tables(sql: Connection) -> dict[str, str]:
    """The applications' tables, each with its quoted name."""
    names = [(str(row["db"]), str(row["name"])) for row in rows(sql, _TABLES)]
    return {".".join(each): backquoted(*each) for each in names}
