"""Reads a node's MySQL or MariaDB server through its Unix socket."""

from typing import cast

from primacy.config import Config
from primacy.engines.mariadb.accounts import MAINTENANCE, login
from primacy.engines.mariadb.connection import Connection, Target, connect, open_socket
from primacy.model import NodeId
from primacy.node.adapter import adapter_for
from primacy.node.adapters.mariadb import MariaDbAdapter
from primacy.verification.mysql.reader import MySqlReader

READ_WITHIN_S = 86_400.0
"""The timeout for one statement is a day, since one must hash a whole table without a key."""


def reader_for(config: Config, node: NodeId) -> MySqlReader:
    """Return a reader that fingerprints the node's data, with primacy's maintenance account."""
    settings = cast(MariaDbAdapter, adapter_for(config)).settings(config, node)
    account = login(settings.cluster_secret, MAINTENANCE)
    target = Target(
        login=account, where=settings.layout.socket, connect_s=10.0, read_s=READ_WITHIN_S
    )

    def connected() -> Connection:
        opened = open_socket(target)
        try:
            return connect(target, opened)
        except BaseException:
            opened.close()
            raise

    return MySqlReader(connected)
