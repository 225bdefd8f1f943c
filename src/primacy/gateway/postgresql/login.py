"""Logs a client in. A shard checks its password, and the session has only that user's rights."""

from collections.abc import Callable
from dataclasses import replace

from psycopg.conninfo import conninfo_to_dict

from primacy.errors import Unavailable
from primacy.gateway.postgresql.client import Client
from primacy.gateway.postgresql.connect import is_loopback
from primacy.gateway.postgresql.errors import SqlError
from primacy.gateway.postgresql.executor import GatewayExecutor
from primacy.gateway.postgresql.shared import Scopes
from primacy.gateway.postgresql.text import decoded
from primacy.routing.pgwire import messages, queries
from primacy.routing.pgwire.blocking import complete
from primacy.routing.pgwire.frontend import Frontend
from primacy.routing.pgwire.messages import Auth, Startup
from primacy.sharding.client.maps import MapWatcher
from primacy.sharding.client.options import Options

PASSWORD_BYTES_MAX = 1024


def ask_for_password(client: Client, frontend: Frontend, startup: Startup) -> str:
    """Check the client's startup message, and ask for its password in clear text."""
    if not startup.user:
        raise SqlError("28000", "no PostgreSQL user name specified in startup packet")
    if startup.is_replication:
        raise SqlError("0A000", "a sharded database has no single log to replicate")
    if client.link.tls is None and not is_loopback(client.link.socket):
        raise SqlError(
            "28000",
            "the gateway accepts passwords only over TLS or loopback",
            "Connect with sslmode=verify-full, and start the gateway with --tls-cert.",
        )
    # Answer a newer protocol version, or protocol options, with NegotiateProtocolVersion.
    unknown = [name + b"\0" for name in startup.parameters if name.startswith(b"_pq_.")]
    if unknown or startup.packet[4:8] != messages.PROTOCOL_3_0:
        offer = messages.PROTOCOL_3_0, len(unknown).to_bytes(4), *unknown
        client.flush(messages.message(b"v", *offer))
    password = queries.decode_query(complete(frontend.ask(Auth.PASSWORD)))
    if not 0 < len(password) <= PASSWORD_BYTES_MAX:
        user = decoded(startup.user)
        raise SqlError("28P01", f'password authentication failed for user "{user}"')
    return decoded(password)


def connector(
    options: Options,
    maps: MapWatcher,
    scopes: Scopes,
    client: Client,
    startup: Startup,
    password: str,
) -> Callable[[str | None], GatewayExecutor]:
    """Return a function that starts a session as the client's user.

    The function takes None at the login. After DISCARD ALL, it takes the session's current
    password, which the client may have changed.
    """

    def connect(new_password: str | None) -> GatewayExecutor:
        url = replace(options.url, user=decoded(startup.user), secret=new_password or password)
        session_options = replace(options, url=url, reads="consistent")
        executor = GatewayExecutor(
            session_options, maps, scopes, startup.parameters, client.send_notice
        )
        try:
            _log_in(executor)
            _check_database(executor, decoded(startup.database))
        except BaseException:
            executor.close()
            raise
        return executor

    return connect


def _log_in(executor: GatewayExecutor) -> None:
    """Let a shard check the password.

    Each is tried once without waiting. If none has a primary, a last attempt waits for the first.
    """
    sessions = executor.sessions
    names = list(sessions.map.shards)
    for number, name in enumerate([*names, names[0]]):
        session = executor.session(name)
        session.timeout_s = 0 if number < len(names) else sessions.timeout_s
        try:
            executor.read_scope(name)
        except Unavailable:
            if number == len(names):
                raise
        else:
            executor.adopt_login(session)
            return
        finally:
            session.timeout_s = sessions.timeout_s


def _check_database(executor: GatewayExecutor, requested_name: str) -> None:
    shard_map = executor.sessions.map
    options = conninfo_to_dict(shard_map.shard(shard_map.first_shard).url)
    if requested_name != (name := options.get("dbname") or options.get("user")):
        hint = f'This gateway serves the database "{name}".'
        raise SqlError("3D000", f'database "{requested_name}" does not exist', hint)
