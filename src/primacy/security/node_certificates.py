"""A node's part in a rotation of certificates: it makes the key and installs what is issued.

The node keeps its next keys in memory, and publishes their public halves in its report.
`rotation.py` certifies those, and sends the certificates in a request. A request without
certificates only changes the trusted CAs. A database server other than SQLite has a key of its own.
"""

import os
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import PublicFormat

from primacy.engines.tls_files import ServerTlsFiles
from primacy.net.tls import Tls
from primacy.security.authority import (
    PEM,
    PrivateKey,
    chain_pem,
    key_pem,
    new_key,
    read_certificates,
    successors_pem,
)
from primacy.security.bundles import PUBLIC, write_credentials, write_file
from primacy.security.records import CertificateRequest, NodeReport
from primacy.security.successors import advance, successors_in


class NodeCertificates:
    """Applies certificate requests to the files of one node. Its methods block."""

    def __init__(self, tls: Tls, state_dir: Path, *, is_builtin: bool) -> None:
        self._tls = tls
        self._server_files = ServerTlsFiles(tls, state_dir, needs_node_key=is_builtin)
        self._database_file = Path(tls.database.cert_file)
        self._is_builtin = is_builtin
        self._next_key, self._next_database_key = new_key(), new_key()
        # The `ident` of the last request that was handled, and why it failed, if it did.
        self._request = self._problem = ""

    def advance(self) -> None:
        """Switch to the next of the certificates that were issued in advance, if that is due."""
        advance(Path(self._tls.cert_file))
        advance(self._database_file)

    def apply(self, request: CertificateRequest | None, report: NodeReport) -> NodeReport:
        """Apply the request if it is new, and return `report` with the certificates' state."""
        if request is not None and request.ident != self._request:
            self._problem = self._install(request)
            self._request = request.ident
        is_loaded = self._server_files.is_loaded()
        path = Path(self._tls.cert_file)
        return msgspec.structs.replace(
            report,
            chain=chain_pem(read_certificates(path))
            + successors_pem(successors_in(path.read_bytes())),
            request=self._request if is_loaded else "",
            public_key=_public_pem(self._next_key),
            database_key=b"" if self._is_builtin else _public_pem(self._next_database_key),
            problem=self._problem,
        )

    def _install(self, request: CertificateRequest) -> str:
        """Write the requested files. Return "" on success, or else why it is not possible."""
        tls = self._tls
        if not os.access(Path(tls.cert_file).parent, os.W_OK):
            return f"the agent may not write to {Path(tls.cert_file).parent}"
        if Path(tls.ca_file).read_bytes() != request.trusted:
            write_file(Path(tls.ca_file), request.trusted, mode=PUBLIC)
        if request.chain:
            certified = x509.load_pem_x509_certificate(request.chain).public_key()
            if certified != self._next_key.public_key():
                return "its agent restarted during the rotation"
            if request.database_chain:  # First, so that the server never gets the node's new key.
                pem = request.database_chain + key_pem(self._next_database_key)
                write_file(self._database_file, pem)
            write_credentials(tls, request.chain + key_pem(self._next_key))
            self._next_key, self._next_database_key = new_key(), new_key()
        for path in filter(Path.exists, (Path(tls.cert_file), self._database_file)):
            _drop_retired_links(path, x509.load_pem_x509_certificates(request.trusted))
        return ""


def _public_pem(key: PrivateKey) -> bytes:
    return key.public_key().public_bytes(PEM, PublicFormat.SubjectPublicKeyInfo)


def _drop_retired_links(path: Path, trusted: list[x509.Certificate]) -> None:
    """Remove from a certificate file any copy of a trusted CA that a retired CA has signed.

    Such a link served clients that knew only the old CA, which they must no longer trust.
    """
    subjects = {each.subject for each in trusted}
    content = new_content = path.read_bytes()
    for link in read_certificates(path)[1:]:
        if link.subject in subjects and link.issuer not in subjects:
            new_content = new_content.replace(link.public_bytes(PEM), b"")
    if new_content != content:
        write_file(path, new_content)
