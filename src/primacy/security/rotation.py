"""Replace the certificates of a running cluster.

Every node first trusts the CA and makes a new key; only then does any node get a new certificate.
The cluster works after each step, so an interrupted rotation can simply be run again. Private keys
never leave their hosts.
"""

import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from primacy.config import Config
from primacy.coordination.api import Txn, absent
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import NodeId
from primacy.net.tls import Identity, Kind
from primacy.security import bundles
from primacy.security.authority import Authority, PublicKey, chain_pem, read_certificates
from primacy.security.records import REQUESTS_PREFIX, CertificateRequest, NodeReport, Records

_Chains = tuple[bytes, bytes]
"""The certificates of a node and of its database server."""
_NO_CHAINS = (b"", b"")


@dataclass(frozen=True, slots=True)
class Rotation:
    """Runs on the host that has the CA key."""

    config: Config
    records: Records
    timeout_s: float
    report: Callable[[str], None]
    """Receives progress messages for the operator."""

    async def rotate(self, nodes: Sequence[NodeId], *, days: int | None, new_ca: bool) -> None:
        """Give `nodes` and the administrator new keys and certificates."""
        config = self.config
        authority = bundles.authority_of(config)
        trusted = read_certificates(config.directory / config.tls.ca_file)
        if new_ca:
            authority = Authority.create(config.cluster.name, authority, has_separate_keys=True)
            trusted.append(authority.certificate)
        self.report(f"asking {', '.join(nodes)} for new keys")
        reports = await self._ask(dict.fromkeys(nodes, _NO_CHAINS), trusted)
        bundles.write_file(config.directory / bundles.CA_KEY_FILE, authority.pem())

        def certified(holder: Identity, key_pem: bytes) -> bytes:
            if not key_pem:
                return b""
            key = cast(PublicKey, load_pem_public_key(key_pem))
            return authority.certify(holder, key, bundles.certified_hosts(config), days)

        for node in nodes:
            chains = (
                certified(Identity(Kind.NODE, node), reports[node].public_key),
                certified(Identity(Kind.DATABASE, node), reports[node].database_key),
            )
            await self._ask({node: chains}, trusted)
            self.report(f"{node} uses its new certificate")
        admin = authority.issue(bundles.ADMIN, days=days)
        bundles.write_file(config.directory / config.tls.admin_file, admin)

    async def add_authority(self) -> None:
        """Make the nodes trust a new CA beside one whose key is lost.

        They keep their certificates, because nothing could make a client trust new ones yet.
        """
        config = self.config
        authority = Authority.create(config.cluster.name, has_separate_keys=True)
        trusted = read_certificates(config.directory / config.tls.ca_file)
        await self._ask(
            dict.fromkeys(config.members, _NO_CHAINS), [*trusted, authority.certificate]
        )
        bundles.save_authority(config, authority)

    async def retire(self) -> None:
        """Make every node trust only the current CA."""
        config = self.config
        authority = replace(bundles.authority_of(config), links=())

        def is_current(report: NodeReport) -> bool:
            issuer = x509.load_pem_x509_certificate(report.chain).issuer if report.chain else None
            return issuer == authority.certificate.subject

        current = await self.records.reports(config.members, is_current, 0)
        if behind := [node for node in config.members if node not in current]:
            raise Rejected(
                f"these nodes have no certificate from the current CA: {', '.join(behind)}",
                hint="Run `primacy certs rotate` first.",
            )
        bundles.write_file(config.directory / config.tls.admin_file, authority.issue(bundles.ADMIN))
        await self._ask(dict.fromkeys(config.members, _NO_CHAINS), [authority.certificate])
        bundles.write_file(config.directory / bundles.CA_KEY_FILE, authority.pem())

    async def _ask(
        self, chains: Mapping[NodeId, _Chains], trusted: Sequence[x509.Certificate]
    ) -> dict[NodeId, NodeReport]:
        """Send one request to each node, wait for all reports, and return them.

        A node that is given `_NO_CHAINS` only updates its trusted CAs, and reports its next public
        keys. The requests are under a lease, which keeps a late node from acting on them.
        """
        records = self.records
        ident = secrets.token_hex(8)
        pem = chain_pem(trusted)
        lease = (await records.store.grant(self.timeout_s)).lease
        try:
            ca_file = self.config.directory / self.config.tls.ca_file
            bundles.write_file(ca_file, pem, mode=bundles.PUBLIC)
            puts = tuple(
                records.put(REQUESTS_PREFIX + node, CertificateRequest(ident, pem, *pair), lease)
                for node, pair in chains.items()
            )
            sent = await records.store.txn(Txn(tuple(absent(put.key) for put in puts), puts))
            if not sent.is_success:
                raise Conflict("another rotation is in progress", hint="Try again in a minute.")
            reports = await records.reports(chains, lambda r: r.request == ident, self.timeout_s)
        finally:
            await records.store.revoke(lease)
        problems = [f"{node}: {each.problem}" for node, each in reports.items() if each.problem]
        problems += [f"{node} did not confirm in time" for node in chains if node not in reports]
        if problems:
            raise Unavailable(
                "; ".join(problems),
                hint="The current certificates still work. Check `primacy status`, then try again.",
            )
        return reports
