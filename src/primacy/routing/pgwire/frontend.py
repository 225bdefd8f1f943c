"""The server's end of a client's connection, up to the login.

The caller sets the deadline. Invalid input raises `Corrupt`, and a closed connection
`ConnectionError`.
"""

import secrets
import ssl
from functools import lru_cache
from pathlib import Path

import msgspec
lazy from cryptography import x509
lazy from cryptography.hazmat.primitives import hashes

from primacy.net.tls import Tls, TlsSession, is_client_hello
from primacy.routing.link import Link
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.blocking import BlockingLink
from primacy.routing.pgwire.messages import Auth, Cancel, Startup
from primacy.routing.pgwire.sasl import Salt, ServerExchange
from primacy.routing.postgresql_wire import GSS_REQUEST, HEADER_BYTES, SSL_REQUEST


class Frontend:
    """Negotiates encryption with a client, and puts authentication requests to it."""

    def __init__(self, link: Link | BlockingLink, tls: Tls | None) -> None:
        self._link = link
        self._tls = tls and msgspec.structs.replace(tls, cluster="")
        """An empty `cluster` turns off the check of the cluster's name in a client's certificate.
        The database accepts any certificate of the authority, so this does too."""
        self._binding: bytes | None = None
        """The hash of the certificate, for SCRAM's channel binding. None without TLS."""

    async def accept(self) -> Startup | Cancel:
        """Answer requests for encryption, and return the request that follows them."""
        link = self._link
        # A client may make each of these once. S accepts one, and N declines it.
        encryption_requests = {SSL_REQUEST, GSS_REQUEST}
        while True:
            while len(link.buffer) < HEADER_BYTES:
                await link.wait()
            head = bytes(link.buffer[:HEADER_BYTES])
            if self._tls and link.tls is None and is_client_hello(head):
                self._start_tls(self._tls)  # The client uses sslnegotiation=direct.
                continue
            packet = await link.read(messages.first_packet_length(head))
            if link.tls is not None or packet[4:] not in encryption_requests:
                return messages.decode_first_packet(packet)
            encryption_requests.remove(packet[4:])
            if packet[4:] == SSL_REQUEST and self._tls:
                link.write(b"S")
                self._start_tls(self._tls)
            else:
                link.write(b"N")

    async def ask(self, request: Auth, data: bytes = b"") -> bytes:
        """Send an authentication request, and return the client's response."""
        self._link.write(messages.authentication(request, data))
        header = await self._link.read(messages.HEADER.size)
        if header[:1] != b"p":
            raise messages.violation("expected a password response")
        return await self._link.read(messages.body_length(header, messages.LOGIN_MESSAGE_BYTES_MAX))

    async def ask_for_proof(self, salt: Salt) -> ServerExchange:
        """Run SCRAM until the client has sent its proof, which is not checked yet."""
        exchange = ServerExchange(salt, secrets.token_urlsafe(18).encode(), self._binding)
        challenge = exchange.challenge(await self.ask(Auth.SASL, exchange.mechanisms))
        exchange.receive_proof(await self.ask(Auth.SASL_CONTINUE, challenge))
        return exchange

    def _start_tls(self, tls: Tls) -> None:
        context = tls.context(is_server=True)
        context.set_alpn_protocols(["postgresql"])
        self._binding = _certificate_hash(context, tls.cert_file)
        self._link.start_tls(TlsSession(tls, is_server=True))


@lru_cache(maxsize=4)
def _certificate_hash(_context: ssl.SSLContext, path: str) -> bytes | None:
    """Return `tls-server-end-point` (RFC 5929).

    `_context` is only a part of the cache's key, since a new certificate comes with a new context.
    """
    certificate = x509.load_pem_x509_certificates(Path(path).read_bytes())[0]
    algorithm = certificate.signature_hash_algorithm
    if algorithm is None:
        return None
    is_weak = algorithm.name in ("md5", "sha1")
    return certificate.fingerprint(hashes.SHA256() if is_weak else algorithm)
