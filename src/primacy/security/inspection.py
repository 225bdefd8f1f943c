"""Describe certificate files, and check that a node can work with its own.

A node has two certificates: its own, and for an external database server a separate one,
`tls.database`. Each names its *holder*, an `Identity` with a kind and the node's name.
"""

import os
import ssl
from collections.abc import Iterator, Sequence
from pathlib import Path

lazy from cryptography.x509 import Certificate

from primacy.config import Config, Problem
from primacy.errors import Rejected
from primacy.net.tls import Identity, Kind, Tls, TlsSession
lazy from primacy.security.authority import may_accept_shared_keys, read_certificates
lazy from primacy.security.successors import advance


def tls_problems(config: Config, node: str) -> Iterator[Problem]:
    """Report what would make the other nodes refuse this one, by a handshake with itself."""
    tls = config.network(node).tls
    if tls is None:
        return
    yield from _file_problems(tls, Identity(Kind.NODE, node))
    if Path(tls.database.cert_file).exists():
        yield from _file_problems(tls.database, Identity(Kind.DATABASE, node))


def _file_problems(tls: Tls, expected: Identity) -> Iterator[Problem]:
    key, node = "tls.cert_file", expected.name
    shown = repr(tls.cert_file)
    try:
        holder = _verified_holder(tls, is_database=expected.kind is Kind.DATABASE)
    except (Rejected, ssl.SSLError) as error:
        yield Problem(key, shown, f"{error} (`primacy certs issue --node {node}` makes a new one)")
        return
    if holder != expected:
        yield Problem(key, shown, f"the certificate is for {holder}, not for {expected}")
    private = Path(tls.key_file or tls.cert_file)
    if private.stat().st_mode & 0o007:
        yield Problem(key, shown, f"every user can read the key. Run: chmod 600 {private}")


def catch_up(tls: Tls | None) -> None:
    """If a certificate has expired while its node was down, switch to its successor.

    A successor is a later certificate for the same key, which was issued in advance.
    """
    if tls is not None and not is_valid(tls):
        advance(Path(tls.cert_file))
        advance(Path(tls.database.cert_file))


def shares_key(config: Config, node: str) -> bool:
    """Whether the database's Unix user has, or may have kept, a key that opens the store.

    A server without a certificate of its own is given the node's key, and under older CAs all were.
    This matters only when primacy runs as root, and so as another user.
    """
    tls = config.network(node).tls
    if tls is None or config.engine.is_builtin or os.geteuid() != 0:
        return False
    has_own = Path(tls.database.cert_file).exists()
    lacks_own = node in config.data_nodes and not has_own
    return lacks_own or may_accept_shared_keys(certificates_in(Path(tls.ca_file)))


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
    except Rejected, ssl.SSLError:
        return False


def _verified_holder(tls: Tls, *, is_database: bool = False) -> Identity | None:
    """Run a TLS handshake in memory, with these files at both ends. Return the client's identity.

    Raises `Rejected` or `ssl.SSLError` if the files cannot be loaded or are refused.
    """
    client = TlsSession(tls, is_server=False, is_to_database=is_database)
    server = TlsSession(tls, is_server=True)
    while not server.is_established:
        client.decrypt(server.output())
        server.decrypt(client.output())
    return server.peer


def expiry_times(tls: Tls | None) -> dict[str, float]:
    """When the node's certificates and the newest trusted CA expire; 0 for an unreadable file."""
    if tls is None:
        return {}
    trusted = certificates_in(Path(tls.ca_file))
    files = [Path(tls.cert_file), *filter(Path.exists, [Path(tls.database.cert_file)])]
    return {
        "node": min(valid_until_s(certificates_in(each), trusted) for each in files),
        "ca": max((each.not_valid_after_utc.timestamp() for each in trusted), default=0.0),
    }


def admin_expiry_s(config: Config) -> float:
    """When the administrator's certificate expires, or 0 if this machine has none."""
    if config.tls.mode == "off":
        return 0.0
    own, trusted = (config.directory / each for each in (config.tls.admin_file, config.tls.ca_file))
    return (
        valid_until_s(certificates_in(own), certificates_in(trusted))
        if os.access(own, os.R_OK)
        else 0.0
    )


def certificates_in(path: Path) -> list[Certificate]:
    """Return the certificates in a PEM file, or an empty list if it cannot be read."""
    try:
        return read_certificates(path)
    except Rejected:
        return []


def valid_until_s(chain: Sequence[Certificate], trusted: Sequence[Certificate]) -> float:
    """Return the earliest expiry on the way from a holder's certificate to a trusted CA.

    `chain` begins with the holder's own. The result is 0 if it is empty.
    """
    ends = []
    for link in chain:
        ends.append(link.not_valid_after_utc)
        if issuers := [each.not_valid_after_utc for each in trusted if each.subject == link.issuer]:
            ends.append(max(issuers))
            break
    return min(ends).timestamp() if ends else 0.0
