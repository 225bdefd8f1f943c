"""The gateway's use of TLS towards a shard."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from primacy.gateway.postgresql.connect import connect
from primacy.gateway.postgresql.errors import SqlError
from primacy.net.keepalive import LIBPQ_NAMES
from primacy.sharding.sessions.errors import Disconnected


def test_the_systems_authorities_rule_out_a_connection_without_tls():
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as threads:
        server.settimeout(20)

        def decline_tls():
            with server.accept()[0] as connection:
                connection.recv(8)
                connection.sendall(b"N")
                return connection.recv(1024)

        received = threads.submit(decline_tls)
        options = dict.fromkeys(LIBPQ_NAMES, 5) | {"connect_timeout": 20, "sslrootcert": "system"}
        options |= {"host": "127.0.0.1", "port": server.getsockname()[1]}
        with pytest.raises(Disconnected, match="does not offer TLS"):
            connect(options | {"user": "app", "password": "secret"}, {})
        assert received.result() == b""


@pytest.mark.parametrize(
    "option",
    [
        "sslcrl=revoked.pem",
        "sslcrldir=revoked",
        "require_auth=scram-sha-256",
        "channel_binding=require",
        "gssencmode=require",
        "ssl_min_protocol_version=TLSv1.3",
    ],
)
def test_a_check_that_the_gateway_cannot_make_is_refused_before_it_connects(option):
    name, value = option.split("=")
    with pytest.raises(SqlError, match=name):
        connect({"host": "127.0.0.1", "port": 1, "connect_timeout": 1, name: value}, {})
