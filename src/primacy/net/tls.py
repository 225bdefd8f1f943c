"""TLS credentials, the identity in a certificate, and a TLS session without I/O.

The certificate files are checked for changes at every new connection, so replacing them needs no
restart. Connections that are already open go on, except those of clients whose certificate
authority has been removed.
"""

import contextlib
import ssl
import time
from collections.abc import Iterable
from enum import Enum
from pathlib import Path
from typing import NamedTuple, cast

import msgspec

from primacy.errors import NOT_TRUSTED, Rejected, Untrusted

RECORD_BYTES = 16 * 1024
"""The largest plaintext of one TLS record."""

TRUST_CHECK_S = 1.0
"""The longest time for which a client is served after its certificate authority was removed."""

SNIFF_BYTES = 5
"""How many bytes `is_client_hello` needs."""


class Kind(Enum):
    """What the holder of a certificate is. The value is the OU field of the subject.

    A database server's certificate has its value in the title field. Its OU is a node's.
    """

    NODE = "primacy-node"
    ADMIN = "primacy-admin"
    USER = "primacy-user"
    DATABASE = "primacy-database"


class Identity(NamedTuple):
    """The holder of a verified certificate."""

    kind: Kind
    name: str

    def __str__(self) -> str:
        return f"{self.kind.name.lower()} {self.name}"


class Tls(msgspec.Struct, frozen=True):
    """The PEM files with which a process verifies its peers and identifies itself."""

    ca_file: str
    cert_file: str = ""
    """The certificate, followed by any intermediate ones. Empty for a client without one."""
    key_file: str = ""
    """The private key. Empty if it is in `cert_file`."""
    cluster: str = ""
    """If set, a peer's certificate must have this name in the O field of its subject."""
    server_name: str = ""
    """If set, a server's certificate must also be valid for this host name."""

    @property
    def database(self) -> Tls:
        """The credentials of the node's database server. The file may not exist."""
        path = f"{self.cert_file.removesuffix('.pem')}.database.pem"
        return Tls(self.ca_file, path, cluster=self.cluster)

    def context(self, *, is_server: bool) -> ssl.SSLContext:
        """Return a context for the current files, or raise `Rejected` if they cannot be loaded.

        While the files are being replaced and do not match, the previous context stays in use.
        """
        cached = _CONTEXTS.get((self, is_server))
        paths = [each for each in (self.ca_file, self.cert_file, self.key_file) if each]
        try:
            stamp = [(s.st_ino, s.st_ctime_ns, s.st_size) for s in map(Path.stat, map(Path, paths))]
            if cached is None or cached[0] != stamp:
                cached = _CONTEXTS[self, is_server] = (stamp, self._load(is_server=is_server))
        except OSError as error:
            if cached is None:
                raise self._unloadable(error) from error
        return cached[1]

    def check(self) -> None:
        """Raise `Rejected` unless a new process could load the files as they are now."""
        try:
            self._load(is_server=True)
        except OSError as error:
            raise self._unloadable(error) from error

    def _unloadable(self, error: OSError) -> Rejected:
        paths = filter(None, (self.ca_file, self.cert_file, self.key_file))
        hint = "They must be readable PEM files"
        if isinstance(error, FileNotFoundError):
            hint = "Correct the path, or copy the missing file there"
        elif self.cert_file:
            hint += ", and the key must match the certificate and have no passphrase"
        return Rejected(
            f"cannot load the TLS files {', '.join(map(str, paths))}: {error}", hint=f"{hint}."
        )

    def _load(self, *, is_server: bool) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
        context.check_hostname = bool(self.server_name) and not is_server
        if is_server:
            context.verify_mode = ssl.CERT_OPTIONAL  # Each listener decides who needs one.
            context.num_tickets = 0
        context.load_verify_locations(self.ca_file)
        if self.cert_file:
            context.load_cert_chain(self.cert_file, self.key_file or None, password="")
        return context


_CONTEXTS: dict[tuple[Tls, bool], tuple[object, ssl.SSLContext]] = {}


def is_client_hello(head: bytes) -> bool:
    """Whether a connection that begins with these bytes is starting a TLS handshake.

    A TLS handshake record begins with 0x16 0x03. A frame of primacy's own protocols can too, but
    its next bytes would then give the record a length of 1, which no handshake has.
    """
    return head[:2] == b"\x16\x03" and head[3:5] != b"\x00\x01"


class TlsSession:
    """One end of a TLS connection. Not thread-safe. Failures raise `ssl.SSLError`.

    A client accepts only a node's certificate. It does not compare host names by default, because
    a router can pass its connection to any node. With `is_to_database`, it also accepts that of a
    database server.

    With `keeps_nodes`, a server goes on serving a node whose certificate authority is removed.
    """

    def __init__(
        self, tls: Tls, *, is_server: bool, keeps_nodes: bool = False, is_to_database: bool = False
    ) -> None:
        self._tls = tls
        self._servers = (Kind.NODE, Kind.DATABASE) if is_to_database else (Kind.NODE,)
        self._keeps_nodes = keeps_nodes
        self._cluster = tls.cluster
        self._issuer: object = None
        """The issuer of the client's certificate, if that has to stay among the trusted ones."""
        self._checked_s = 0.0
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._context = tls.context(is_server=is_server)
        self._ssl = self._context.wrap_bio(
            self._incoming, self._outgoing, is_server, tls.server_name or None
        )
        self._undecrypted_bytes = 0
        """An upper bound for the received bytes whose plaintext has not been returned yet."""
        self.is_established = False
        self.is_closed = False
        """The peer has announced that it will send nothing more."""
        self.peer: Identity | None = None

    def decrypt(self, data: bytes) -> bytes:
        """Take received bytes, advance the handshake, and return any complete plaintext."""
        if self._issuer is not None:
            self._check_issuer()
        incoming = self._incoming
        pieces = []
        self._undecrypted_bytes += incoming.write(data)
        # Plaintext is shorter than its record, and a small buffer is much cheaper to allocate.
        size = min(self._undecrypted_bytes, RECORD_BYTES)
        try:
            if not self.is_established:
                self._handshake()
            while incoming.pending and not self.is_closed:
                piece = self._ssl.read(size)
                self.is_closed = not piece
                pieces.append(piece)
            if pieces:  # The input ended with a whole record.
                self._undecrypted_bytes = 0
        except ssl.SSLWantReadError:
            pass  # The rest of the record has not arrived yet.
        return b"".join(pieces)

    def encrypt(self, data: bytes | bytearray | memoryview) -> bytes:
        """Return the bytes to send for this plaintext."""
        written = self._ssl.write(data)
        while written < len(data):
            written += self._ssl.write(memoryview(data)[written:])
        return self._outgoing.read()

    def output(self) -> bytes:
        """Return the handshake messages and alerts that are waiting to be sent."""
        return self._outgoing.read()

    def close(self) -> bytes:
        """Return the alert that ends the session. The peer's own alert is not awaited."""
        with contextlib.suppress(ssl.SSLError):
            self._ssl.unwrap()
        return self._outgoing.read()

    def _handshake(self) -> None:
        self._ssl.do_handshake()
        if certificate := self._ssl.getpeercert():
            subject = cast(Iterable[Iterable[tuple[str, str]]], certificate["subject"])
            self.peer = self._identity(dict(pair for part in subject for pair in part))
            if self._ssl.server_side and not (self._keeps_nodes and self.peer.kind is Kind.NODE):
                self._issuer = certificate["issuer"]
        if not self._ssl.server_side and (self.peer is None or self.peer.kind not in self._servers):
            raise untrusted(f"the server's certificate is for {self.peer}, not for a node")
        self.is_established = True

    def _check_issuer(self) -> None:
        """Raise if the peer's certificate authority has been removed from the trusted ones.

        The files are checked at most once in `TRUST_CHECK_S`.
        """
        now_s = time.monotonic()  # noqa: TID251 - the files are outside any simulated time.
        if now_s - self._checked_s < TRUST_CHECK_S:
            return
        self._checked_s = now_s
        before, self._context = self._context, self._tls.context(is_server=True)
        if before is not self._context:
            was, now = ([ca["subject"] for ca in c.get_ca_certs()] for c in (before, self._context))
            if self._issuer in was and self._issuer not in now:
                raise untrusted(f"the certificate authority of {self.peer} has been retired")

    def _identity(self, subject: dict[str, str]) -> Identity:
        """Read the holder from a certificate's subject, and refuse one of another cluster.

        Any kind that is not known counts as a user.
        """
        cluster = subject.get("organizationName", "")
        if self._cluster and cluster != self._cluster:
            raise untrusted(f"the certificate is for cluster {cluster!r}, not {self._cluster!r}")
        is_database = subject.get("title") == Kind.DATABASE.value
        unit = subject.get("title" if is_database else "organizationalUnitName")
        kind = next((each for each in Kind if each.value == unit), Kind.USER)
        return Identity(kind, subject.get("commonName", ""))


def untrusted(reason: str) -> ssl.SSLError:
    """The error for a peer whose certificate is missing or names the wrong holder."""
    return ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, reason)


def certificate_refusal(error: BaseException | None, peer: object) -> Untrusted | None:
    """Explain a connection's error if either end refused the other's certificate."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = getattr(error, "verify_message", error.strerror)
        return Untrusted(
            f"the certificate of {peer} {NOT_TRUSTED} ({reason})",
            hint="Check that the CA file is this cluster's and that the certificate is current.",
        )
    alert = (getattr(error, "reason", None) or "").partition("_ALERT_")[2]
    if "CERTIFICATE" in alert or alert in ("UNKNOWN_CA", "DECRYPT_ERROR"):
        return Untrusted(
            f"{peer} refused this client's TLS certificate ({alert.lower().replace('_', ' ')})",
            hint="Use one from the cluster's current CA; see `primacy certs issue --help`.",
        )
    return None
