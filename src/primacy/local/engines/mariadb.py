"""Connections to a local MariaDB cluster, with a user and a database for the application."""

from primacy.config import Config
from primacy.errors import Unavailable
from primacy.local.engines import DATABASE, USER, password
from primacy.local.forwarder import stable_address

SETTINGS = {"mariadb": {"innodb_buffer_pool_mb": 32}}
TIMEOUT_S = 10


def url(config: Config, *, is_read: bool) -> str:
    return f"mysql://{USER}:{password(config)}@{stable_address(config, is_read=is_read)}/{DATABASE}"


def prepare(config: Config, primary: str) -> None:
    import pymysql

    from primacy.engines.mariadb.accounts import agent_user

    socket = str(config.state_dir(primary) / "run" / "db.sock")
    account, address = (USER, "127.%"), stable_address(config, is_read=False)
    try:
        with (
            pymysql.connect(unix_socket=socket, user=agent_user(), read_timeout=TIMEOUT_S) as admin,
            admin.cursor() as cursor,
        ):
            if not cursor.execute("SELECT 1 FROM mysql.db WHERE user = %s AND host = %s", account):
                cursor.execute(f"CREATE DATABASE IF NOT EXISTS {DATABASE}")
                cursor.execute(
                    f"GRANT ALL ON {DATABASE}.* TO %s@%s IDENTIFIED BY %s",
                    (*account, password(config)),
                )
        pymysql.connect(
            host=address.host,
            port=address.port,
            user=USER,
            password=password(config),
            read_timeout=TIMEOUT_S,
        ).close()
    except (pymysql.err.Error, OSError) as error:
        raise Unavailable(f"MariaDB on {primary}: {error}", hint="See its error log.") from error


def shell(config: Config) -> str:
    address = stable_address(config, is_read=False)
    return f"mariadb -h {address.host} -P {address.port} -u {USER} -p{password(config)} {DATABASE}"
