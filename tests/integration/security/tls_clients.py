"""Clients of a cluster that requires TLS."""

import random
import socket
import ssl
import urllib.error
import urllib.request

import msgspec

from primacy.clock import SystemClock
from primacy.coordination.embedded.client import StoreClient
from primacy.net.proxy import Ends
from primacy.net.tcp import Hello
from primacy.replication.log.record import ORIGIN_POINT
from primacy.replication.pull import messages as pull
from primacy.routing.proxyprotocol import Forwarded, encode
from primacy.routing.route import Intent
from primacy.wire import encode_frame


def ca_of(cluster):
    return str(cluster.directory / "tls/ca.crt")


def store_client(cluster, tls, within_s=30):
    addresses = {name: node.store for name, node in cluster.config.nodes.items()}
    return StoreClient(addresses, SystemClock(), random.Random(), tls=tls, within_s=within_s)


def http(cluster, port, path, *, method="GET", token="wrong"):
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    body = b"{}" if method == "POST" else None
    request = urllib.request.Request(
        f"https://127.0.0.1:{port}{path}", body, headers, method=method
    )
    context = ssl.create_default_context(cafile=ca_of(cluster))
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )
    try:
        response = opener.open(request, timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


def reply_to(port, message, tls):
    sock = socket.create_connection(("127.0.0.1", port), timeout=60)
    try:
        if tls is not None:
            sock = tls.context(is_server=False).wrap_socket(sock)
        sock.sendall(message)
        return sock.recv(1000)
    except ssl.SSLError, ConnectionError:
        return b""
    finally:
        sock.close()


def first_message(key, sender):
    """What another node sends first on a port for nodes."""
    common = {"cluster": "local", "node": sender, "nonce": "00"}
    clone = msgspec.json.encode(common)
    hello = pull.Hello(
        protocol=1, log_version=1, incarnation="i", epoch=1, point=ORIGIN_POINT, **common
    )
    return {
        "peer_port": encode_frame(msgspec.msgpack.encode(Hello(1, "local", sender, newest=9))),
        "clone_port": len(clone).to_bytes(4, "big") + clone,
        "pull_port": pull.message_frame(hello),
        "peer_router_port": encode(Ends(("::1", 1), ("::1", 2)), Forwarded(Intent.RW, 1)),
    }[key]
