"""The store records through which commands give users, tokens and certificates to the nodes.

They are encrypted and authenticated with the cluster secret. A client of the store therefore cannot
read a password verifier or add a user, even in a cluster that runs without TLS.
"""

import hmac
import os
from collections.abc import Callable, Collection

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from primacy.clock import Clock
from primacy.coordination.api import NO_LEASE, LeaseId, Put, Store
from primacy.model import NodeId, Revision

PREFIX = "cluster/security/"
USERS_KEY = PREFIX + "users"
TOKENS_KEY = PREFIX + "tokens"
REQUESTS_PREFIX = PREFIX + "requests/"
REPORTS_PREFIX = PREFIX + "nodes/"

POLL_S = 0.1
_NONCE_BYTES = 12


class CertificateRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """Asks a node to trust these CAs, and either to make a key or to install its certificate."""

    ident: str
    """A random name, which the node repeats in its report."""
    trusted: bytes
    """The certificates of the CAs, in PEM format."""
    chain: bytes = b""
    """The node's new certificates. It is empty if the request only sets the trusted CAs."""
    database_chain: bytes = b""


class NodeReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one node has applied."""

    users_version: int = 0
    tokens_version: int = 0
    chain: bytes = b""
    """Its current certificates, in PEM format."""
    request: str = ""
    """The last `CertificateRequest` that it has finished, or failed with `problem`."""
    public_key: bytes = b""
    """The public key for its next certificate."""
    database_key: bytes = b""
    """The public key for its database server's next certificate. SQLite's server has none."""
    problem: str = ""


class Records:
    """Reads and writes the encrypted records."""

    def __init__(self, store: Store, secret: bytes, clock: Clock) -> None:
        self.store = store
        self._clock = clock
        self._cipher = AESGCM(hmac.digest(secret, b"security-records", "sha256"))

    def put(self, key: str, record: object, lease: LeaseId = NO_LEASE) -> Put:
        """Return the operation that stores a record. It can be decrypted only under this key."""
        nonce = os.urandom(_NONCE_BYTES)
        ciphertext = self._cipher.encrypt(nonce, msgspec.msgpack.encode(record), key.encode())
        return Put(key, nonce + ciphertext, lease)

    async def get[T](self, key: str, kind: type[T]) -> tuple[T | None, Revision]:
        """Return the record, or None if it is missing or forged, and the key's revision."""
        items = (await self.store.range(key)).items
        if not items:
            return None, Revision(0)
        value = items[0].value
        mod = items[0].mod
        try:
            plain = self._cipher.decrypt(value[:_NONCE_BYTES], value[_NONCE_BYTES:], key.encode())
        except InvalidTag, ValueError:
            return None, mod
        return msgspec.msgpack.decode(plain, type=kind), mod

    async def reports(
        self, nodes: Collection[NodeId], is_wanted: Callable[[NodeReport], bool], within_s: float
    ) -> dict[NodeId, NodeReport]:
        """Wait for a wanted report from each node. Nodes that take too long are left out."""
        deadline_s = self._clock.now_s() + within_s
        reports: dict[NodeId, NodeReport] = {}
        while True:
            for node in sorted(set(nodes) - set(reports)):
                report, _ = await self.get(REPORTS_PREFIX + node, NodeReport)
                if report is not None and is_wanted(report):
                    reports[node] = report
            if len(reports) == len(nodes) or self._clock.now_s() >= deadline_s:
                return reports
            await self._clock.sleep(POLL_S)
