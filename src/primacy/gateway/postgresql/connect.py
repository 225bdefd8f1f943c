"""Opens a connection to a shard's primary, with the password that the client has given.

The shard's login is what checks that password, so a shard that asks for none is refused. The
exchange is the router's (`routing/pgwire/backend.py`). Its coroutines never suspend on a blocking
socket, and `complete` runs them without an event loop.
"""

import ipaddress
import socket
import ssl
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from primacy.errors import Corrupt
from primacy.gateway.postgresql.errors import SqlError
from primacy.net import names
from primacy.net.keepalive import LIBPQ_NAMES, Keepalive, set_keepalive
from primacy.routing.pgwire import messages, sasl
from primacy.routing.pgwire.backend import Backend, ServerError, md5_response, refusal
from primacy.routing.pgwire.blocking import BlockingLink, complete
from primacy.routing.pgwire.queries import decode_notice
from primacy.routing.postgresql_wire import SSL_REQUEST
from primacy.sharding.sessions.errors import Disconnected
from primacy.sqlwire.scram import postgresql_saslprep
from primacy.sqlwire.shards import ONE_SHARD_SETTING

ROW_BYTES_MAX = 256 << 20
_TEMPORARY_CLASSES = ("08", "57")
"""The SQLSTATE classes of a failed connection, and of a server that is starting or stopping."""
_HARMLESS_VALUES = {
    "sslcrl": (),
    "sslcrldir": (),
    "require_auth": (),
    "channel_binding": ("disable", "prefer"),
    "gssencmode": ("disable", "prefer"),
    "ssl_min_protocol_version": ("TLSv1", "TLSv1.1", "TLSv1.2"),
    "ssl_max_protocol_version": ("TLSv1.3",),
}
"""With any other value, these options of libpq ask for a check that the gateway does not make."""
Options = Mapping[str, Any]
"""The options of libpq in a shard's URL."""


def is_loopback(connected: socket.socket) -> bool:
    address = ipaddress.ip_address(connected.getpeername()[0].partition("%")[0])
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


@dataclass(slots=True)
class Server:
    """A connection that is ready for queries."""

    link: BlockingLink
    parameters: dict[bytes, bytes]
    options: Options
    host: str
    address: tuple[str, int]
    cancel_key: bytes

    def cancel(self) -> None:
        """Send a cancel request, and wait until it has been passed on, so that it is not late."""
        with suppress(OSError), closing(_open(self.address, self.host, self.options)) as connected:
            connected.sendall(bytes(messages.Cancel(self.cancel_key)))
            connected.recv(1)


class _Password:
    """Answers the shard's request for authentication, and records that there was one."""

    def __init__(self, user: str, password: str, *, is_private: bool) -> None:
        """`is_private` means that the connection uses TLS or does not leave this host."""
        self._user = user
        self._password = password
        self._is_private = is_private
        self.was_checked = False

    async def scram_keys(self, salt: sasl.Salt) -> sasl.Keys:
        self.was_checked = True
        return sasl.keys_of(postgresql_saslprep(self._password).encode(), salt)

    async def md5_response(self, salt: bytes) -> bytes:
        self.was_checked = True
        # Hashing with the user's name as the salt gives the form that the server stores.
        stored = md5_response(b"md5" + self._password.encode(), self._user.encode())
        return md5_response(stored, salt)

    async def password(self) -> bytes:
        if not self._is_private:
            raise refusal("28000", "the shard asks for the password over a connection without TLS")
        self.was_checked = True
        return self._password.encode()


def connect(options: Options, parameters: Mapping[bytes, bytes]) -> Server:
    """Try each host in turn. Raises `SqlError` if one refuses the login.

    Raises `Disconnected` if no host can be used as the primary.
    """
    for name, harmless in _HARMLESS_VALUES.items():
        if options.get(name, "") not in ("", *harmless):
            what = f"a shard's URL has the option {name}, whose check the gateway cannot make"
            raise SqlError("0A000", what, "Record the URL without it: `primacy shard add`.")
    hosts = str(options.get("host", "")).split(",")
    ports = str(options.get("port", "")).split(",")
    names.wait_for_first(hosts)
    reason = ""
    # As in libpq, a single port applies to all hosts.
    for host, port in zip(hosts, ports * len(hosts), strict=False):
        try:
            return _log_in((host, int(port or 5432)), options, parameters)
        except ServerError as error:
            if not error.report.sqlstate.startswith(_TEMPORARY_CLASSES):
                refused = SqlError(error.report.sqlstate, reason := error.report.text)
                refused.fields = decode_notice(error.message.body)
                raise refused from None
            reason = error.report.text
        except (OSError, Corrupt) as error:
            reason = f"{host}:{port}: {error}"
    raise Disconnected(reason, may_have_run=False)


def _log_in(
    address: tuple[str, int], options: Options, client_parameters: Mapping[bytes, bytes]
) -> Server:
    connected = _open(address, address[0], options)
    try:
        user = options["user"]
        backend = Backend(link := BlockingLink(connected, ROW_BYTES_MAX))
        login = {b"user": user.encode(), b"database": options.get("dbname", user).encode()}
        if "options" in options:
            login[b"options"] = options["options"].encode()
        backend.begin_login(messages.startup({**client_parameters, **login}))
        is_private = isinstance(connected, ssl.SSLSocket) or is_loopback(connected)
        password = _Password(user, options["password"], is_private=is_private)
        complete(backend.log_in(password))
        if not password.was_checked:  # It trusts this host, and would let anyone in.
            raise refusal("28000", "the shard does not ask for a password; change its pg_hba.conf")
        if backend.parameters.get(b"in_hot_standby") == b"on":
            raise ConnectionRefusedError("the server is not the primary")
        backend.parameters.pop(ONE_SHARD_SETTING.encode(), None)  # It is not for the clients.
        connected.settimeout(None)
        peer = connected.getpeername()[:2]
    except BaseException:
        connected.close()
        raise
    return Server(link, backend.parameters, options, address[0], peer, backend.cancel_key)


def _open(address: tuple[str, int], host: str, options: Options) -> socket.socket:
    connected = names.create_connection(*address, float(options["connect_timeout"]) or None)
    try:
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        set_keepalive(connected, Keepalive(*(int(options[name]) for name in LIBPQ_NAMES)))
        # As in libpq, trusting the system's authorities implies checking the host's name.
        default_mode = "verify-full" if options.get("sslrootcert") == "system" else "prefer"
        mode = options.get("sslmode", default_mode)
        if mode == "disable":
            return connected
        connected.sendall(messages.first_packet(SSL_REQUEST))
        if (answer := connected.recv(1)) == b"S":
            authority = options.get("sslrootcert", "") if mode not in ("allow", "prefer") else ""
            stamp = Path(authority).stat().st_ctime_ns if authority not in ("", "system") else 0
            return _context(mode, authority, stamp).wrap_socket(connected, server_hostname=host)
        if answer != b"N" or mode not in ("allow", "prefer"):
            raise ConnectionRefusedError("the server does not offer TLS")
    except BaseException:
        connected.close()
        raise
    return connected


@lru_cache(maxsize=256)
def _context(mode: str, authority: str, _stamp: int) -> ssl.SSLContext:
    """Return a TLS context that verifies as libpq does for this `sslmode`.

    It has no client certificate, which would be another user's. `_stamp` is the time of the CA
    file's last change, so that the cache does not outlive the file.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = mode == "verify-full"
    if authority not in ("", "system"):
        context.load_verify_locations(authority)
    elif authority or mode == "verify-full":
        context.load_default_certs()
    elif mode != "verify-ca":
        context.verify_mode = ssl.CERT_NONE
    return context
