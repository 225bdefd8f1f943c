"""Opens the connections on which the router asks questions outside any client's session."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Self

from primacy.engines.postgresql.settings import (
    AGENT_ROLE,
    APPLICATION,
    PASSWORD_VERSIONS,
    role_password,
)
from primacy.net.network import Network
from primacy.routing.link import Link
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.backend import Backend, Password, ServerError

Connect = Callable[[], AbstractAsyncContextManager[Link]]

_WRONG_PASSWORD = "28P01"
_OPTIONS = (
    b"-c search_path=pg_catalog -c role=none -c statement_timeout=5s -c local_preload_libraries="
    rb" -c default_transaction_isolation=read\ committed -c client_encoding=SQL_ASCII"
    b" -c idle_in_transaction_session_timeout=0 -c idle_session_timeout=0 -c exit_on_error=off"
)
_SUPERUSER_OPTIONS = b" -c post_auth_delay=0 -c session_preload_libraries="
LOGIN_TRIGGERS_SINCE = 17


def own_startup(user: bytes, database: bytes, version: int, *, is_agent: bool) -> messages.Startup:
    """Return the startup packet for one of the router's own connections.

    Its options override the defaults that the owner of a database or a role may have set.
    `is_agent` means the superuser role of primacy's agents, and `version` is the server's major
    version.
    """
    options = _OPTIONS + (_SUPERUSER_OPTIONS if is_agent else b"")
    if version >= LOGIN_TRIGGERS_SINCE:
        options += b" -c transaction_timeout=0" + (b" -c event_triggers=off" if is_agent else b"")
    application = APPLICATION.encode() if is_agent else b"primacy-router"
    return messages.startup(
        {
            b"user": user,
            b"database": database,
            b"application_name": application,
            b"options": options,
        }
    )


class Agent:
    """Logs in with the role of primacy's agents, whose password only a node's router has."""

    def __init__(self, passwords: Sequence[str], network: Network) -> None:
        """Take the passwords that a server may have, which differ between releases.

        The one that was last accepted is tried first.
        """
        self._passwords = [Password(each.encode()) for each in passwords]
        self._network = network

    @classmethod
    def of_node(cls, secret: bytes, network: Network) -> Self:
        return cls([role_password(secret, AGENT_ROLE, each) for each in PASSWORD_VERSIONS], network)

    @asynccontextmanager
    async def session(
        self,
        connect: Connect,
        database: bytes,
        version: int = 0,
        *,
        application: bytes = b"",
        options: bytes = b"",
    ) -> AsyncIterator[Backend]:
        """Log in, or raise `OSError`. `version` is the server's, if that is known.

        `application` replaces the agents' application name, and `options` follow the usual ones.
        """
        usual = own_startup(AGENT_ROLE.encode(), database, version, is_agent=True).parameters
        startup = messages.startup(
            {
                **usual,
                b"application_name": application or usual[b"application_name"],
                b"options": usual[b"options"] + options,
            }
        )
        network, passwords = self._network, list(self._passwords)
        for password in passwords:
            async with connect() as link:
                backend = Backend(link)
                if network.client_tls is not None:
                    await backend.encrypt(network.client_tls, is_required=network.requires_tls)
                backend.begin_login(startup)
                try:
                    await backend.log_in(password)
                except ServerError as error:
                    if error.report.sqlstate == _WRONG_PASSWORD and password is not passwords[-1]:
                        continue
                    raise
                self._passwords.remove(password)
                self._passwords.insert(0, password)
                try:
                    yield backend
                finally:
                    link.write(messages.TERMINATE)
                return
