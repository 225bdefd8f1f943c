"""What a deployment needs to know about each engine. `config/engines.py` names these classes.

A `Server` says which programs and packages a host needs, builds the URLs that are printed for
applications, and creates the application's user. The base class is that of SQLite.

A *series* is a major version, such as `16` or `10.11`. `user` in a URL's methods is the
application's database user, and if it is empty the URL has a placeholder.
"""

import glob
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from pkgutil import resolve_name
from urllib.parse import quote, urlencode

lazy import pymysql
lazy from psycopg.sql import SQL, Identifier

from primacy.config import Config
from primacy.coordination.records import read, read_prefix
from primacy.deploy.urls import portable_url
from primacy.engines.installations import short_version
from primacy.engines.mariadb import installation as mariadb
from primacy.engines.postgresql import programs as postgresql
from primacy.errors import Rejected, Unavailable
from primacy.net.keepalive import SILENT_S, libpq_keepalive
from primacy.node.store.access import store_of
from primacy.replication.records import NODES_PREFIX, PRIMARY_KEY, NodeStatus, PrimaryRecord
from primacy.replication.upgrade import UPGRADE_KEY, UpgradeRecord, series_name
lazy from primacy.engines.mariadb.accounts import agent_user
lazy from primacy.engines.postgresql.connection import SESSION
lazy from primacy.local.engines.mariadb import credentials
lazy from primacy.local.engines.postgresql import superuser
lazy from primacy.node.adapters import mysql

LOGIN_WITHIN_S = 60
CONNECT_TO_ONE_S = 4
CONNECT_TO_ALL_S = 12
"""A client's attempts on all hosts together must outlast a failover, during which they wait."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Needs:
    """What the host of a new data node must have."""

    programs: dict[str, list[str]] = field(default_factory=dict)
    """For each program, names to look up in PATH or absolute patterns, of which one must match.
    The server comes first."""
    beside_server: tuple[str, ...] = ()
    """The programs that must be in the server's directory."""
    version_problem: Callable[[str], str] = lambda _: ""
    """Takes the output of the server's `--version`, and says why it cannot be used."""
    user: str = ""
    """The operating system user of the server. It is created if the server is built in."""
    packages: tuple[str, ...] = ()
    """The Debian packages with these programs. Empty if the distribution does not have them."""
    rpm_packages: tuple[str, ...] = ()
    series: str = ""
    """The major version of the cluster's data, if it has any."""
    has_versioned_packages: bool = False
    """Whether the packages install exactly that version."""

    @staticmethod
    def series_of(printed: str) -> str:
        """Return the major version in the output of a server's `--version`."""
        return series_name(short_version(re.split(r" Ver |\(PostgreSQL\) ", printed)[-1]))


@dataclass(frozen=True, slots=True)
class ServerVersion:
    series: str = ""
    bin_dir: str = ""
    """Where an upgrade has told the nodes to look for it."""


async def running_version(config: Config) -> ServerVersion:
    """Ask the cluster which major version a new node must have."""
    async with store_of(config) as store:
        primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
        statuses = await read_prefix(store, NODES_PREFIX, NodeStatus)
        upgrade, _ = await read(store, UPGRADE_KEY, UpgradeRecord)
    versions = {each.node: each.version for each in statuses.values() if each.version}
    version = (primary and versions.get(primary.node)) or next(iter(versions.values()), "")
    series = series_name(version)
    if upgrade is None:
        return ServerVersion(series)
    if series_name(upgrade.version) == series:
        return ServerVersion(series, upgrade.bin_dir)
    # The cluster does not run the upgrade's version, so take the directory from before it.
    return ServerVersion(series, "".join(upgrade.earlier_bin_dirs[-1:]))


class Server:
    """The built-in SQLite server, whose users are in the file that each node receives."""

    url_advice = ""
    """A note to print with `url`, about the drivers for which its timeouts are meant."""

    def needs(self, config: Config) -> Needs:
        return Needs(user="primacy" if config.sqlite.user == "auto" else config.sqlite.user)

    def needs_for(self, config: Config, version: ServerVersion) -> Needs:
        """Return what a node needs in order to run the cluster's own major version."""
        series = version.series or config.cluster.server_version
        return _in_directory(replace(self.needs(config), series=series), version.bin_dir)

    def url(self, config: Config, user: str) -> str:
        """Return the URL for applications, with a placeholder for the password."""
        return self.plain_url(config, user)

    def bulk_url(self, config: Config, user: str) -> str:
        """Return the URL for loads and migrations, without the timeouts that would end them."""
        return self.url(config, user)

    def plain_url(self, config: Config, user: str) -> str:
        """Return the URL for applications without any timeouts, which only some drivers accept."""
        path = f"{_addresses(config)}/{config.sqlite.database}"
        has_login = user or config.users_path or config.tls.mode == "require"
        return f"primacy://{_login(user) if has_login else ''}{path}{_tls(config, 'tls_ca')}"

    def direct_urls(self, config: Config) -> dict[str, str]:
        """Return URLs that find the primary without a router, by the kind of client."""
        raise Rejected(
            f"there is no URL that finds a {config.cluster.engine} primary without a router",
            hint="Raise router.processes instead. The SQLite driver finds the primary by itself.",
        )

    def create_user(self, config: Config, primary: str, name: str, password: str) -> bool:
        """On the primary's host, create whichever is missing of a user and its database.

        Returns whether anything was missing. An existing user gets the password.
        """
        raise NotImplementedError


class Postgresql(Server):
    url_advice = "These timeouts are for libpq. Other drivers have their own"

    def needs(self, config: Config) -> Needs:
        needs = Needs(
            beside_server=postgresql.PROGRAMS,
            version_problem=_postgresql_problem,
            user=config.postgresql.user,
        )
        if bin_dir := config.postgresql.bin_dir:
            server = str(Path(bin_dir, "postgres"))
            return replace(needs, programs={server: [glob.escape(server)]})
        places = ["postgres", "/usr/lib/postgresql/*/bin/postgres", "/usr/pgsql-*/bin/postgres"]
        return replace(
            needs,
            programs={"PostgreSQL's server": places},
            packages=("postgresql",),
            rpm_packages=postgresql.RPM_PACKAGES,
        )

    def needs_for(self, config: Config, version: ServerVersion) -> Needs:
        # A new cluster that starts from existing data needs that data's version.
        seeded = config.seed_path and postgresql.data_version(config.seed_path)
        series = version.series or str(seeded or config.cluster.server_version)
        if not series or config.postgresql.bin_dir:
            return super().needs_for(config, replace(version, series=series))
        places = [f"/usr/lib/postgresql/{series}/bin/postgres", f"/usr/pgsql-{series}/bin/postgres"]
        needs = replace(
            self.needs(config),
            programs={f"PostgreSQL {series}, the cluster's version": [*places, "postgres"]},
            packages=(f"postgresql-{series}",),
            rpm_packages=(f"postgresql{series}-server", f"postgresql{series}-contrib"),
            series=series,
            has_versioned_packages=True,
        )
        return _in_directory(needs, version.bin_dir)

    def url(self, config: Config, user: str) -> str:
        return self._url(config, user, libpq_keepalive(max(SILENT_S, config.lease_ttl_s)))

    def bulk_url(self, config: Config, user: str) -> str:
        return self._url(config, user, libpq_keepalive(is_bulk=True))

    def _url(self, config: Config, user: str, keepalive: dict[str, str]) -> str:
        plain = self.plain_url(config, user)
        connect_s = max(CONNECT_TO_ONE_S, CONNECT_TO_ALL_S // len(config.members))
        return _with_options(plain, {"connect_timeout": connect_s, **keepalive})

    def plain_url(self, config: Config, user: str) -> str:
        tls = _tls(config, "sslmode=verify-full&sslrootcert")
        return f"postgresql://{_login(user)}{_addresses(config)}/{user or 'DATABASE'}{tls}"

    def direct_urls(self, config: Config) -> dict[str, str]:
        servers = ",".join(str(config.node(name).database_address) for name in config.data_nodes)
        libpq = self.url(config, "").replace(_addresses(config), servers)
        tls = _tls(config, "sslmode=verify-full&sslrootcert")
        options = {
            "user": "USER",
            "password": "PASSWORD",
            "targetServerType": "primary",
            "connectTimeout": CONNECT_TO_ONE_S,
            "socketTimeout": 30,
            "tcpKeepAlive": "true",
        }
        urls = {
            "libpq": portable_url(_with_options(libpq, {"target_session_attrs": "read-write"})),
            "jdbc": _with_options(f"jdbc:postgresql://{servers}/DATABASE{tls}", options),
        }
        absolute = f"={quote(str((config.directory / config.tls.ca_file).absolute()))}"
        relative = f"={quote(config.tls.ca_file)}"
        return {driver: url.replace(relative, absolute) for driver, url in urls.items()}

    def create_user(self, config: Config, primary: str, name: str, password: str) -> bool:
        options = f"{SESSION['options']} -c synchronous_commit=on"
        with superuser(config, primary, options=options) as admin:
            has_role = admin.execute("SELECT FROM pg_roles WHERE rolname = %s", [name]).rowcount
            # The server may log the statement, so it carries only a hash.
            hashed = admin.pgconn.encrypt_password(password.encode(), name.encode()).decode()
            statement = SQL(
                "ALTER ROLE {} PASSWORD {}" if has_role else "CREATE ROLE {} LOGIN PASSWORD {}"
            )
            admin.execute(statement.format(Identifier(name), hashed))
            if admin.execute("SELECT FROM pg_database WHERE datname = %s", [name]).rowcount:
                return not has_role
            admin.execute(SQL("CREATE DATABASE {0} OWNER {0}").format(Identifier(name)))
            return True


class MariaDb(Server):
    url_advice = (
        "These timeouts are for PyMySQL (mysql+pymysql:// in SQLAlchemy), and limit a query to"
        " 30 s. To survive the loss of that host, a client also needs another address"
    )

    def needs(self, config: Config) -> Needs:
        section = config.mariadb
        names = (section.server, section.install_db, section.backup, section.binlog, section.client)
        packages = () if "/" in "".join(names) else ("mariadb-server", "mariadb-backup")
        return Needs(
            programs={name: [glob.escape(name)] for name in names},
            user=section.user,
            version_problem=_mariadb_problem,
            packages=packages,
            rpm_packages=packages,
        )

    def url(self, config: Config, user: str) -> str:
        timeouts = {"connect_timeout": 4, "read_timeout": 30, "write_timeout": 30}
        return _with_options(self.plain_url(config, user), timeouts)

    def bulk_url(self, config: Config, user: str) -> str:
        return _with_options(self.plain_url(config, user), {"connect_timeout": 4})

    def plain_url(self, config: Config, user: str) -> str:
        address = config.node(config.members[0]).rw
        return f"mysql://{_login(user)}{address}/{user or 'DATABASE'}{_tls(config, 'ssl_ca')}"

    def create_user(self, config: Config, primary: str, name: str, password: str) -> bool:
        """Create the user and its database, and return False if it has a database grant already."""
        socket = str(config.state_dir(primary) / "run" / config.engine.admin_socket)
        pattern = name.replace("_", r"\_")  # In GRANT, an underscore is a wildcard.
        try:
            with (
                pymysql.connect(
                    unix_socket=socket, user=agent_user(), read_timeout=LOGIN_WITHIN_S
                ) as admin,
                admin.cursor() as cursor,
            ):
                alter = f"ALTER USER %s@%s {credentials(config, cursor, password)}"
                cursor.execute("SELECT user, host FROM mysql.user WHERE user = %s", [name])
                for account in cursor.fetchall():
                    cursor.execute(alter, account)
                if cursor.execute("SELECT 1 FROM mysql.db WHERE user = %s", [name]):
                    return False
                cursor.execute(f"CREATE DATABASE IF NOT EXISTS `{name}`")
                create = f"CREATE USER IF NOT EXISTS %s@%s {credentials(config, cursor, password)}"
                cursor.execute(create, (name, "%"))
                cursor.execute(f"GRANT ALL ON `{pattern}`.* TO %s@%s", (name, "%"))
        except pymysql.err.Error as error:
            reason = str(error).replace(password, "PASSWORD")
            raise Unavailable(f"the server on {primary}: {reason}", hint="See its log.") from None
        return True


class MySql(MariaDb):
    def needs(self, config: Config) -> Needs:
        server, binlog = config.mysql.server, config.mysql.binlog
        places = {
            server: [server],
            binlog: [str(Path(server).parent / binlog), binlog],
            "tar": ["tar"],
        }
        return Needs(
            programs={name: [*map(glob.escape, paths)] for name, paths in places.items()},
            version_problem=_mysql_problem,
            user=config.mysql.user,
        )


def _in_directory(needs: Needs, bin_dir: str) -> Needs:
    """Look for each program in `bin_dir` first, if there is one."""
    if not bin_dir:
        return needs
    programs = {
        name: [f"{glob.escape(bin_dir)}/{Path(patterns[0]).name}", *patterns]
        for name, patterns in needs.programs.items()
    }
    return replace(needs, programs=programs)


def _postgresql_problem(printed: str) -> str:
    return postgresql.version_problem(short_version(printed.partition("(PostgreSQL) ")[2]))


def _mariadb_problem(printed: str) -> str:
    return mariadb.version_problem(mariadb.parse_version(printed.partition(" Ver ")[2]))


def _mysql_problem(printed: str) -> str:
    if "MariaDB" in printed:
        return f"this is MariaDB's program. {mysql.INSTALL}"
    return mysql.version_problem(mariadb.parse_version(printed.partition(" Ver ")[2]))


def server_of(config: Config) -> Server:
    server: Server = resolve_name(config.engine.deployed)()
    return server


def _with_options(url: str, options: Mapping[str, object]) -> str:
    return f"{url}{'&' if '?' in url else '?'}{urlencode(options)}"


def _login(user: str) -> str:
    return f"{user or 'USER'}:PASSWORD@"


def _addresses(config: Config) -> str:
    return ",".join(str(config.node(name).rw) for name in config.members)


def _tls(config: Config, option: str) -> str:
    return f"?{option}={quote(config.tls.ca_file)}" if config.tls.mode != "off" else ""
