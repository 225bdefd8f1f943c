"""Connections to a local MariaDB cluster, with a user and a database for the application.

This module is the `LocalEngine` of MariaDB, for `primacy up`. MySQL uses its functions too.
"""

from urllib.parse import quote

lazy import pymysql
lazy from pymysql.cursors import Cursor

from primacy.config import Config
from primacy.errors import Unavailable
from primacy.local.engines import DATABASE, password, reset_imported_password, user
from primacy.local.forwarder import stable_address
lazy from primacy.engines.mariadb.accounts import agent_user
lazy from primacy.engines.mariadb.password_hashes import native_hash

ALLOW_TRIGGERS = {"log_bin_trust_function_creators": 1}
"""Lets the application's user create triggers, which moving rows between shards needs."""
SETTINGS = {"mariadb": {"innodb_buffer_pool_mb": 32, "settings": ALLOW_TRIGGERS}}
TIMEOUT_S = 10


def url(config: Config, *, is_read: bool) -> str:
    address = stable_address(config, is_read=is_read)
    tls = config.admin_tls()
    query = f"?ssl_ca={quote(str(tls.ca_file))}" if tls else ""
    return f"mysql://{user(config)}:{password(config)}@{address}/{DATABASE}{query}"


def credentials(config: Config, cursor: Cursor, secret: str) -> str:
    """Return the `IDENTIFIED BY` clause for a password.

    MariaDB would log the password on every node, so it gets the hash. That is not possible with a
    plugin that validates passwords.
    """
    validators = (
        "SELECT 1 FROM information_schema.PLUGINS WHERE PLUGIN_TYPE = 'PASSWORD VALIDATION'"
    )
    if config.cluster.engine == "mariadb" and not cursor.execute(validators):
        return f"IDENTIFIED BY PASSWORD '{native_hash(secret)}'"
    return cursor.mogrify("IDENTIFIED BY %s", (secret,)).replace("%", "%%")


def prepare(config: Config, primary: str) -> None:
    socket = str(config.state_dir(primary) / "run" / "db.sock")
    account = (user(config), "127.%")
    address = stable_address(config, is_read=False)
    try:
        with (
            pymysql.connect(unix_socket=socket, user=agent_user(), read_timeout=TIMEOUT_S) as admin,
            admin.cursor() as cursor,
        ):
            # A linked site has a domain other than 0. Its password must not reach the other sites.
            if config.cluster.engine == "mariadb":
                cursor.execute("SET sql_log_bin = (@@gtid_domain_id = 0)")
            if not cursor.execute("SELECT 1 FROM mysql.db WHERE user = %s AND host = %s", account):
                cursor.execute(f"CREATE DATABASE IF NOT EXISTS {DATABASE}")
                login = credentials(config, cursor, password(config))
                cursor.execute(f"CREATE USER IF NOT EXISTS %s@%s {login}", account)
                if config.cluster.engine == "mysql":  # For transactions across shards.
                    cursor.execute("GRANT XA_RECOVER_ADMIN ON *.* TO %s@%s", account)
                cursor.execute(f"GRANT ALL ON {DATABASE}.* TO %s@%s", account)
            alter = cursor.mogrify(
                "ALTER USER %s@%s IDENTIFIED BY %s", (*account, password(config))
            )
            reset_imported_password(config, lambda: cursor.execute(alter))
        tls = config.admin_tls()
        pymysql.connect(  # Check that the application can log in through a router.
            host=address.host,
            port=address.port,
            user=user(config),
            password=password(config),
            ssl={"ca": tls.ca_file} if tls else None,
            read_timeout=TIMEOUT_S,
        ).close()
    except (pymysql.err.Error, OSError) as error:
        raise Unavailable(f"the server on {primary}: {error}", hint="See its error log.") from error
