"""Sessions of a shard's administrator."""

from contextlib import contextmanager

import pymysql

from primacy.engines.mariadb.accounts import agent_user
from primacy.local.engines.postgresql import superuser


@contextmanager
def administrator(cluster):
    if cluster.config.cluster.engine == "postgresql":
        with superuser(cluster.config, cluster.primary, "app") as connection:
            yield connection.execute
        return
    socket = cluster.config.state_dir(cluster.primary) / "run" / "db.sock"
    with pymysql.connect(unix_socket=str(socket), user=agent_user(), database="app") as connection:
        yield connection.query
