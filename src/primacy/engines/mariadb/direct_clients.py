"""Disconnects the clients that reach a primary's own port from other hosts.

They would bypass the router, and with it the reply gate. Neither server can refuse them: replicas
need the same port, the accounts are the user's, and MariaDB shows a routed client under its own
address. The kernel knows where a connection really comes from, so the agent asks it, and ends the
sessions at those addresses. A quick client can finish before that.

The networks of `router.direct_clients`, primacy's accounts and readers of the binary log are
exempt.
"""

from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from primacy.engines.mariadb.accounts import is_own_account
from primacy.engines.mariadb.connection import Connection, rows
from primacy.runtime.tcp_statistics import remote_ends

_SESSIONS = """
SELECT ID AS id, USER AS name, HOST AS host, COMMAND AS command FROM information_schema.PROCESSLIST
WHERE HOST IN %s AND USER <> 'unauthenticated user'
"""


class DirectClient(NamedTuple):
    session: object
    label: str
    """Its account and address."""


class DirectClients:
    def __init__(self, port: int, networks: Sequence[str]) -> None:
        self._port = port
        self._networks = [ip_network(each) for each in networks]
        self._exempt: set[str] = set()
        """The addresses and ports of the exempt sessions, which saves listing them again."""

    def find(self, connection: Connection) -> list[DirectClient]:
        """List the sessions that bypass the router. Raises `OSError` if the kernel cannot say."""
        ends = [
            f"{host}:{port}"
            for host, port in remote_ends(self._port)
            if not any(ip_address(host) in each for each in self._networks)
        ]
        self._exempt = exempt = {each for each in ends if each in self._exempt}
        unknown = [each for each in ends if each not in exempt]
        found = []
        for row in rows(connection, _SESSIONS, unknown) if unknown else ():
            name, end = str(row["name"]), str(row["host"])
            if is_own_account(name) or str(row["command"]).startswith("Binlog"):
                exempt.add(end)
            else:
                found.append(DirectClient(row["id"], f"{name} at {end.rpartition(':')[0]}"))
        return found
