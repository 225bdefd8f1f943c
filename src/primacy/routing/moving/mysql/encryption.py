"""Encryption for MySQL logins in a cluster that has no certificates of its own.

A MySQL server generates a self-signed certificate and an RSA key for itself. Clients use TLS
whenever the server offers it, and otherwise encrypt their password with that RSA key. They verify
neither the certificate nor the key.

In session mode the clients log in at the router, so it generates a certificate and a key too. Both
last until the router exits.
"""

import ssl
import tempfile
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from primacy.net.tls import Tls, TlsSession
from primacy.routing.moving.mysql.packets import violation

_PEM = serialization.Encoding.PEM
_PADDING = padding.OAEP(padding.MGF1(hashes.SHA1()), hashes.SHA1(), None)
_LIFETIME = timedelta(days=3650)


class _SelfSigned(Tls, frozen=True):
    """TLS credentials that use the generated certificate instead of files."""

    def context(self, *, is_server: bool) -> ssl.SSLContext:
        return _context(is_server=is_server)


class UnverifiedSession(TlsSession):
    """One end of a TLS connection that accepts any peer."""

    def __init__(self, *, is_server: bool) -> None:
        # The argument is the path of a CA file, which `_SelfSigned` never reads.
        super().__init__(_SelfSigned(""), is_server=is_server)

    def _handshake(self) -> None:
        """Complete the handshake without the base class's check of the peer's identity."""
        self._ssl.do_handshake()
        self.is_established = True


@cache
def _context(*, is_server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if is_server:
        context.num_tickets = 0
        # `ssl` loads a key only from a file. This one is in memory, so the key reaches no disk.
        with tempfile.NamedTemporaryFile(dir="/dev/shm") as file:
            file.write(_certificate_and_key())
            file.flush()
            context.load_cert_chain(file.name)
    return context


@cache
def _certificate_and_key() -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=primacy router")
    now = datetime.now(UTC)
    draft = x509.CertificateBuilder(
        name, name, key.public_key(), x509.random_serial_number()
    ).not_valid_before(now - timedelta(days=1))
    certificate = draft.not_valid_after(now + _LIFETIME).sign(key, hashes.SHA256())
    private = key.private_bytes(
        _PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return certificate.public_bytes(_PEM) + private


def fingerprint(tls: Tls | None) -> bytes:
    """Return the SHA-256 of the certificate that the router presents. Raises `OSError`."""
    pem = Path(tls.cert_file).read_bytes() if tls else _certificate_and_key()
    return x509.load_pem_x509_certificate(pem).fingerprint(hashes.SHA256())


@cache
def _rsa_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65537, 2048)


def public_key() -> bytes:
    return (
        _rsa_key().public_key().public_bytes(_PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    )


def decrypt(data: bytes) -> bytes:
    """Decrypt a client's password. Invalid data is returned as it is, and fails as a wrong one."""
    try:
        return _rsa_key().decrypt(data, _PADDING)
    except ValueError:
        return data


def encrypt(pem: bytes, data: bytes) -> bytes:
    """Encrypt a password with the server's public key `pem`. Raises `Corrupt`."""
    try:
        key = serialization.load_pem_public_key(pem)
        if isinstance(key, rsa.RSAPublicKey):
            return key.encrypt(data, _PADDING)
    except ValueError:
        pass
    raise violation("the password cannot be encrypted with the server's key")
