"""Clients of a cluster that requires TLS."""

import random
import ssl
import urllib.error
import urllib.request

from primacy.clock import SystemClock
from primacy.coordination.embedded.client import StoreClient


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
