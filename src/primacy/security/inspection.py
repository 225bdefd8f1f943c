"""Describe certificate files, and check that a node can work with its own."""

import ssl
from collections.abc import Iterator
from pathlib import Path

from primacy.config import Config, Problem
from primacy.errors import Rejected
from primacy.net.tls import Identity, Kind, Tls, TlsSession


def tls_problems(config: Config, node: str) -> Iterator[Problem]:
    """Report what would make the other nodes refuse this one, by a handshake with itself."""
    tls = config.network(node).tls
    if tls is None:
        return
    key = "tls.cert_file"
    shown = repr(tls.cert_file)
    try:
        holder = _verified_holder(tls)
    except (Rejected, ssl.SSLError) as error:
        yield Problem(key, shown, f"{error} (`primacy certs issue --node {node}` makes a new one)")
        return
    if holder != Identity(Kind.NODE, node):
        yield Problem(key, shown, f"the certificate is for {holder}, not for node {node}")
    private = Path(tls.key_file or tls.cert_file)
    if private.stat().st_mode & 0o007:
        yield Problem(key, shown, f"every user can read the key. Run: chmod 600 {private}")


def load_error(tls: Tls | None) -> str:
    """Return why a new process could not load the files, or an empty string."""
    try:
        if tls is not None:
            tls.check()
    except Rejected as error:
        return error.what
    return ""


def is_valid(tls: Tls) -> bool:
    """Whether a node's credentials are readable, in date and from a CA that is still trusted."""
    try:
        return _verified_holder(tls) is not None
    except (Rejected, ssl.SSLError):
        return False


def _verified_holder(tls: Tls) -> Identity | None:
    client = TlsSession(tls, is_server=False)
    server = TlsSession(tls, is_server=True)
    while not server.is_established:
        client.decrypt(server.output())
        server.decrypt(client.output())
    return server.peer


def expiry_times(tls: Tls | None) -> dict[str, float]:
    """When the node's certificate and the newest trusted CA expire; 0 for an unreadable file."""
    from primacy.security.authority import read_certificates  # Slow to import at startup.

    found = {}
    for name, path in (("node", tls.cert_file), ("ca", tls.ca_file)) if tls else ():
        try:
            times = [c.not_valid_after_utc.timestamp() for c in read_certificates(Path(path))]
        except Rejected:
            times = [0.0]
        found[name] = max(times) if name == "ca" else times[0]
    return found
