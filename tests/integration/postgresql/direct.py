"""Logins on a server's own port from another address than its host's."""

import socket
import ssl

from primacy.routing.pgwire.messages import startup

OTHER_HOST = "127.0.0.9"
"""Reaches the server over loopback, but is not an address of any interface."""
SSL_REQUEST = bytes.fromhex("0000000804d2162f")


def is_asked_for_password(cluster, node, user="app", source=OTHER_HOST):
    """Whether the access rules let the user try to log in."""
    address = ("127.0.0.1", cluster.config.node(node).database_port)
    connection = socket.create_connection(address, 60, source_address=(source, 0))
    if cluster.config.tls.mode != "off":
        connection.sendall(SSL_REQUEST)
        assert connection.recv(1) == b"S"
        context = ssl.create_default_context(cafile=cluster.config.admin_tls().ca_file)
        connection = context.wrap_socket(connection, server_hostname=address[0])
    with connection:
        connection.sendall(startup({b"user": user.encode(), b"database": b"app"}).packet)
        answer = connection.recv(1000)
    assert answer.startswith(b"R") or b"pg_hba.conf" in answer, answer
    return answer.startswith(b"R")
