"""The cluster's certificate authority (CA). All keys are ECDSA P-256.

A certificate's subject names the cluster, the kind of holder and the holder. A server's certificate
may not last as long as the CA, so its key is certified several times in advance, for overlapping
periods. The later certificates are its *successors*. They wait in the same file, and let a node
renew its certificate without the CA's key.
"""

import ipaddress
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from primacy.errors import Rejected
from primacy.net.tls import Identity, Kind

CA_DAYS = 3650
CERTIFICATE_DAYS = 825
"""Apple's systems refuse a server's certificate that is valid for longer, whatever its CA."""
SUCCESSOR_EVERY = timedelta(days=540)
"""The time between the start of a certificate's period and that of its successor's."""
SUCCESSOR_LABEL = b"PRIMACY SUCCESSOR-----"
"""Marks the certificates in a node's file that are not in use. TLS libraries skip such blocks."""
CA_UNIT = "primacy-ca"
SEPARATE_KEYS = x509.NameAttribute(NameOID.TITLE, "separate-database-keys")
"""A mark in the name of a CA: no node's key that it has certified was given to a database server.

Earlier releases let the server use its node's key, which also gives access to the store.
"""
_DATABASE = x509.NameAttribute(NameOID.TITLE, Kind.DATABASE.value)
"""Marks a database server's certificate, whose subject is otherwise that of its node."""
_SERVERS = (Kind.NODE, Kind.DATABASE)
CLOCK_SKEW = timedelta(days=1)
"""Certificates are backdated by this much, for hosts whose clocks are behind."""

PEM = serialization.Encoding.PEM
PrivateKey = ec.EllipticCurvePrivateKey
PublicKey = ec.EllipticCurvePublicKey
Period = tuple[datetime, datetime]


def new_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: PrivateKey) -> bytes:
    return key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def chain_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(PEM) for each in certificates)


def successors_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    """Encode certificates as PEM blocks labelled `PRIMACY SUCCESSOR` instead of `CERTIFICATE`."""
    return chain_pem(certificates).replace(b"CERTIFICATE-----", SUCCESSOR_LABEL)


def is_generated(name: x509.Name) -> bool:
    """Whether this is the name of a CA that primacy has created."""
    return x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, CA_UNIT) in name


def may_accept_shared_keys(trusted: Iterable[x509.Certificate]) -> bool:
    """Whether one of these CAs dates from when the database servers had the nodes' keys."""
    return any(is_generated(ca.subject) and SEPARATE_KEYS not in ca.subject for ca in trusted)


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file, or raise `Rejected` if it has none."""
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not in PEM format"
        raise Rejected(
            f"cannot read a certificate from {path}: {reason}",
            hint="Copy this host's bundle here, or check the paths in the [tls] section.",
        ) from error


@dataclass(frozen=True, slots=True)
class Authority:
    """A CA with its private key."""

    cluster: str
    key: PrivateKey
    certificate: x509.Certificate
    links: tuple[x509.Certificate, ...] = ()
    """This CA as signed by its predecessor, for clients that still trust only that one."""

    @classmethod
    def create(
        cls, cluster: str, previous: Authority | None = None, *, has_separate_keys: bool = False
    ) -> Self:
        """Create a self-signed CA. `previous`, if given, signs it too, which gives its `links`."""
        key = new_key()
        marks = [SEPARATE_KEYS] if has_separate_keys else []
        subject = _subject(cluster, CA_UNIT, f"{cluster} CA {secrets.token_hex(4)}", *marks)
        draft = _draft(subject, key.public_key(), _period(CA_DAYS), is_ca=True)
        links = (_sign(draft, previous.certificate.subject, previous.key),) if previous else ()
        return cls(cluster, key, _sign(draft, subject, key), links)

    @classmethod
    def load(cls, cluster: str, path: Path) -> Self:
        hint = (
            "Run this command where `primacy init` or `primacy certs init` created the CA."
            " If the key is lost, `primacy certs rotate --ca` replaces the CA."
            " If you bring your own certificates, issue them with your own CA."
        )
        try:
            key = serialization.load_pem_private_key(path.read_bytes(), None)
        except (OSError, ValueError, TypeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "not an unencrypted PEM key"
            raise Rejected(f"cannot read the CA key {path}: {reason}", hint=hint) from error
        if not isinstance(key, PrivateKey):
            raise Rejected(f"{path} was not created by primacy", hint=hint)
        certificate, *links = read_certificates(path)
        return cls(cluster, key, certificate, tuple(links))

    def pem(self) -> bytes:
        """The contents of the file that `load` reads."""
        return chain_pem((self.certificate, *self.links)) + key_pem(self.key)

    def certify(
        self, holder: Identity, key: PublicKey, hosts: Iterable[str], days: int | None = None
    ) -> bytes:
        """Return a certificate chain for `key`. Only a node's or database's is valid for a server.

        Without `days`, the key is certified for as long as the CA lasts. For a server, that takes
        several certificates with overlapping periods.
        """
        names = list(hosts)
        periods = self._periods(holder) if days is None else [_period(days)]
        first, *later = (self._certificate(holder, key, names, each) for each in periods)
        return chain_pem((first, *self.links)) + successors_pem(later)

    def _periods(self, holder: Identity) -> list[Period]:
        """Return overlapping periods from now until the CA expires. A client needs only one."""
        start, now = _period(0)
        end = self.certificate.not_valid_after_utc
        if end <= now:
            raise Rejected("the CA has expired", hint="Run `primacy certs rotate --ca`.")
        longest = timedelta(days=CERTIFICATE_DAYS - 1)  # Both ends of a period count.
        periods = []
        while holder.kind in _SERVERS and start + longest < end:
            periods.append((start, start + longest))
            start += SUCCESSOR_EVERY
        return [*periods, (start, end)]

    def _certificate(
        self, holder: Identity, key: PublicKey, hosts: Iterable[str], period: Period
    ) -> x509.Certificate:
        if holder.kind is Kind.DATABASE:
            subject = _subject(self.cluster, Kind.NODE.value, holder.name, _DATABASE)
        else:
            subject = _subject(self.cluster, holder.kind.value, holder.name)
        draft = _draft(subject, key, period)
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if holder.kind in _SERVERS:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        if names := [_host_name(each) for each in dict.fromkeys(hosts)]:
            draft = draft.add_extension(x509.SubjectAlternativeName(names), critical=False)
        draft = draft.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        return _sign(draft, self.certificate.subject, self.key)

    def issue(self, holder: Identity, hosts: Iterable[str] = (), days: int | None = None) -> bytes:
        """Return a certificate chain followed by its new private key."""
        key = new_key()
        return self.certify(holder, key.public_key(), hosts, days) + key_pem(key)


def _subject(cluster: str, unit: str, name: str, *marks: x509.NameAttribute[str]) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit),
            *marks,
            x509.NameAttribute(NameOID.COMMON_NAME, name),
        ]
    )


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        try:
            return x509.DNSName(host.encode("idna").decode())
        except ValueError as error:
            raise Rejected(f"{host!r} is not a host name", hint="Check its spelling.") from error


def _period(days: int) -> Period:
    now = datetime.now(UTC)
    return now - CLOCK_SKEW, now + timedelta(days=days)


def _draft(
    subject: x509.Name, key: PublicKey, period: Period, *, is_ca: bool = False
) -> x509.CertificateBuilder:
    """Return an unsigned certificate, which still lacks its issuer and serial number."""
    start, end = period
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _sign(draft: x509.CertificateBuilder, issuer: x509.Name, key: PrivateKey) -> x509.Certificate:
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
    return (
        draft.issuer_name(issuer)
        .serial_number(x509.random_serial_number())
        .add_extension(identifier, critical=False)
        .sign(key, hashes.SHA256())
    )
