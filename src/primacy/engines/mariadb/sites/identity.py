"""The GTID domain, server id and key offset of a site, kept in a file in its data directory.

A *site* is a cluster that accepts writes and exchanges them with other such clusters. A *link* is
its replication from one of them. Each site needs its own GTID domain and server id, so that
transactions can be told apart, and its own offset, so that generated keys do not collide.

Clients write in the site's own domain. Epoch rows and heartbeats stay in domain 0, which is all
that the agent and backups count. Links leave that domain out by asking for it from a position
that is never reached; `IGNORE_DOMAIN_IDS` would instead record the peer's position as this site's.
The server moves its own counter to that position too, so writes in domain 0 must name their number.

The `auto_increment_offset` of a removed site is reused only under the same name. Each link reads
the logs of both sites a second time to check for conflicts, so a site keeps its log files small.
"""

import secrets
from collections.abc import Mapping
from pathlib import Path

import msgspec

from primacy.engines.mariadb.connection import Connection, integer, rows, value
from primacy.engines.mariadb.gtid import ANY_SERVER, DOMAIN, NEVER, parse_list, sequence_of
from primacy.engines.node_state import replace_durably

SITES_MAX = 16
SERVER_ID_BASE = 4_290_000_000
"""Above the ids of all nodes. A site adds its domain."""
DOMAIN_MAX = 4_000_000

LINKS_LOCK = "primacy_links"
"""A user lock that is held while links or their settings are changed."""
SKIP_DOMAIN_0 = f"{DOMAIN}-{ANY_SERVER}-{NEVER}"

_FILE = "primacy-site.json"


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    number: int
    """The auto-increment offset."""
    domain: int = msgspec.field(default_factory=lambda: 1 + secrets.randbelow(DOMAIN_MAX))
    copied_at: str | None = None
    """The GTID position of a copy that has not been started yet."""

    @property
    def variables(self) -> dict[str, int | str]:
        return {
            "server_id": SERVER_ID_BASE + self.domain,
            "gtid_domain_id": self.domain,
            "auto_increment_increment": SITES_MAX,
            "auto_increment_offset": self.number,
            "gtid_ignore_duplicates": 1,
            "max_binlog_size": 16 << 20,  # Each check for conflicts searches the newest file.
            "slave_ddl_exec_mode": "STRICT",  # Otherwise CREATE TABLE replaces an existing table.
        }


def read_identity(data: Path) -> Identity | None:
    try:
        return msgspec.json.decode((data / _FILE).read_bytes(), type=Identity)
    except FileNotFoundError:
        return None


def write_identity(data: Path, identity: Identity | None) -> None:
    if identity is None:
        (data / _FILE).unlink(missing_ok=True)
    else:
        replace_durably(data / _FILE, msgspec.json.encode(identity))


def renew_identity(seed: Path, *, is_alone: bool) -> None:
    """Give a copy of a site a new domain, if it starts a cluster of one node.

    Any other data from which a cluster starts stops being a site.
    """
    old = read_identity(seed)
    if old is None or old.copied_at is None or not is_alone:
        write_identity(seed, None)
    else:
        write_identity(seed, Identity(number=old.number, copied_at=shared_part(old.copied_at)))


def position_text(sequences: Mapping[int, int]) -> str:
    """The GTID position that has the given sequence in each site's domain."""
    return ",".join(f"{it}-{SERVER_ID_BASE + it}-{last}" for it, last in sequences.items() if last)


def shared_part(position: str) -> str:
    """A GTID position without domain 0."""
    return ",".join(str(each) for each in parse_list(position) if each.domain != DOMAIN)


def begin_own_writes(connection: Connection) -> bool:
    """Prepare a session to write to the `primacy` database, and return whether this is a site.

    On a site, logging is turned off, and only `write_numbered` logs a statement.
    """
    is_site = integer(connection, "SELECT @@global.server_id") > SERVER_ID_BASE
    rows(connection, f"SET SESSION binlog_format = ROW, sql_log_bin = {int(not is_site)}")
    if is_site:  # The session may outlive the site.
        rows(connection, f"SET gtid_domain_id = {DOMAIN}")
    return is_site


def write_numbered(connection: Connection, statement: str) -> None:
    """After `begin_own_writes` on a site, log one statement as the next transaction in domain 0."""
    following = sequence_of(str(value(connection, "SELECT @@global.gtid_binlog_pos"))) + 1
    rows(connection, f"SET sql_log_bin = 1, gtid_seq_no = {following}")
    rows(connection, statement)
    rows(connection, "SET sql_log_bin = 0")
