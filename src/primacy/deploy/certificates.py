"""Renews certificates and adds a CA over SSH, which works even when no TLS connection does.

Only certificates are read from a host. A node's key stays there, and is certified again.

A *chain* is the certificates of one file, with the holder's own first. The `authority` is the CA
whose key is in the administrator's directory, and `trusted` are the CAs in the CA file.

*This directory* is the administrator's. Without the CA's key in it, `authority` is None and nothing
can be renewed.
"""

from collections.abc import Callable, Sequence
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import cast

from cryptography import x509

from primacy.config import Config
from primacy.deploy import remote_files
from primacy.deploy.hosts import Hosts, Obstructed, on_all
from primacy.deploy.logins import logins_for
from primacy.errors import Rejected
from primacy.net.tls import Identity, Kind
from primacy.security import bundles
from primacy.security.authority import (
    Authority,
    PublicKey,
    chain_pem,
    is_generated,
    key_pem,
    may_accept_shared_keys,
    new_key,
)
from primacy.security.inspection import certificates_in, valid_until_s

RENEW_BEFORE = timedelta(days=30)
OUTDATED = "the hosts have a newer CA than this directory"

Chain = Sequence[x509.Certificate]


def is_due(chain: Chain, trusted: Chain, authority: Authority) -> bool:
    """Whether to replace a certificate. One that the user has issued is left alone.

    A certificate is due if it is missing, or its CA is no longer trusted. It is also due if it
    expires soon, provided that a new one would last longer.
    """
    if not chain:
        return True
    leaf, ca = chain[0], authority.certificate
    if not is_generated(leaf.issuer):
        return False
    if leaf.issuer not in {each.subject for each in trusted}:
        return True
    end = datetime.fromtimestamp(valid_until_s(chain, trusted), UTC)
    return end < min(ca.not_valid_after_utc, datetime.now(UTC) + RENEW_BEFORE)


class Renewal:
    """Call `read` for each host that has a node, and then `carry_out`."""

    def __init__(self, config: Config, hosts: Hosts) -> None:
        self._config = config
        self._hosts = hosts
        self._authority = None if config.tls.mode == "off" else bundles.current_authority(config)
        self._trusted = certificates_in(config.directory / config.tls.ca_file)
        self._on_host: dict[str, Config] = {}
        """By host, the configuration with that host's directory, which gives its files' paths."""
        self._trusted_by: dict[str, Chain] = {}
        """By host, the CAs in its CA file."""
        self._chains: dict[str, dict[str, Chain]] = {}
        """By host and node, the node's certificates. A chain is empty if it cannot be read."""
        self._database_chains: dict[str, Chain] = {}

    async def read(self, host: str, directory: Path) -> None:
        async def certificates(path: Path | str) -> Chain:
            pem = await self._hosts[host].call(remote_files.certificates, path=str(path))
            try:
                return x509.load_pem_x509_certificates(pem.encode())
            except ValueError:
                return []

        if self._config.tls.mode == "off":
            return
        config = self._on_host[host] = self._config.model_copy(update={"directory": directory})
        self._trusted_by[host] = await certificates(directory / config.tls.ca_file)
        self._chains[host] = {
            node: await certificates(config.node_tls(node).cert_file)
            for node in config.members
            if config.node(node).host == host
        }
        # An external database server has a certificate of its own, beside the node's.
        for node in () if config.engine.is_builtin else self._chains[host]:
            path = config.node_tls(node).database.cert_file
            self._database_chains[node] = await certificates(path)

    @property
    def is_outdated(self) -> bool:
        """Whether a host trusts a CA that is newer than all those in this directory.

        Nothing is renewed from such a directory, since that could bring back a retired CA.
        """
        theirs = {each for chain in self._trusted_by.values() for each in chain}
        return any(
            all(unknown.not_valid_before_utc >= each.not_valid_before_utc for each in self._trusted)
            for unknown in theirs.difference(self._trusted)
        )

    def check(self) -> None:
        """Raise `Rejected` if a certificate has expired and cannot be renewed from here."""
        now = datetime.now(UTC)
        if self._authority is not None and not self.is_outdated:
            if self._authority.certificate.not_valid_after_utc <= now:
                raise Rejected("the CA has expired", hint="Run `primacy certs rotate --ca`.")
            return
        for host, chains in self._chains.items():
            for node, chain in chains.items():
                # A missing certificate gives 0, and is not reported as expired.
                if 0 < valid_until_s(chain, self._trusted_by[host]) < now.timestamp():
                    raise Rejected(
                        f"the certificate of {node} has expired, and the CA's key is not here",
                        hint="If the key is lost, run `primacy certs rotate --ca`. If you issue"
                        " your own certificates, replace the files on the hosts.",
                    )

    def steps(self, host: str) -> list[str]:
        renewals = [f"renew the certificate of {node}" for node in self._due_on(host)]
        return ["trust the new CA", *renewals] if self._lacks_authority(host) else renewals

    def add_authority(self) -> None:
        """Create a CA, which the hosts will trust beside the present ones."""
        config = self._config
        # Under an older CA, the database servers may have had the nodes' keys. The new CA declares
        # the keys separate only if no trusted one dates from then.
        is_separate = not may_accept_shared_keys(self._trusted)  # The nodes keep their keys.
        self._authority = Authority.create(
            config.cluster.name, self._authority, has_separate_keys=is_separate
        )
        self._trusted.append(self._authority.certificate)
        ca_file = config.directory / config.tls.ca_file
        bundles.write_file(ca_file, chain_pem(self._trusted), mode=bundles.PUBLIC)
        bundles.save_authority(config, self._authority)

    async def carry_out(self) -> list[str]:
        """Have all hosts trust the CA, renew what is due, and return the renewed nodes."""
        authority = self._authority
        if authority is None or self.is_outdated:
            return []
        admin = self._config.directory / self._config.tls.admin_file
        if is_due(certificates_in(admin), self._trusted, authority):
            self._hosts.show("Renewing the administrator's certificate.")
            bundles.write_file(admin, authority.issue(bundles.ADMIN))
        await on_all(filter(self._lacks_authority, self._chains), partial(self._trust, authority))
        await on_all(self._chains, partial(self._renew, authority))
        return sorted(node for host in self._chains for node in self._due_on(host))

    def _lacks_authority(self, host: str) -> bool:
        """Whether the host has yet to trust this directory's CA, and knows no newer one."""
        if self._authority is None or self.is_outdated or host not in self._chains:
            return False
        ca, theirs = self._authority.certificate, self._trusted_by[host]
        is_newest = all(each.not_valid_before_utc <= ca.not_valid_before_utc for each in theirs)
        return is_newest and ca not in theirs

    def _due_on(self, host: str) -> list[str]:
        """Return the host's nodes whose certificates are due and can be renewed from here."""
        authority = self._authority
        if authority is None or self.is_outdated or host not in self._chains:
            return []
        if not (authority.certificate in self._trusted_by[host] or self._lacks_authority(host)):
            return []
        chains = self._chains[host]
        return [node for node in chains if is_due(chains[node], self._trusted, authority)]

    async def _trust(self, authority: Authority, host: str) -> None:
        config, theirs = self._on_host[host], self._trusted_by[host]
        self._hosts[host].show("trusting the new CA")
        # A host whose CA file is lost gets all the CAs of this directory.
        trusted = [*theirs, authority.certificate] if theirs else self._trusted
        await self._write(host, config.directory / config.tls.ca_file, chain_pem(trusted))

    async def _renew(self, authority: Authority, host: str) -> None:
        names = bundles.certified_hosts(self._config)
        for node in self._due_on(host):
            self._hosts[host].show(f"renewing the certificate of {node}")
            holder, tls = Identity(Kind.NODE, node), self._on_host[host].node_tls(node)
            if chain := self._database_chains.get(node):
                key = cast(PublicKey, chain[0].public_key())
                pem = authority.certify(Identity(Kind.DATABASE, node), key, names)
                await self._write(host, Path(tls.database.cert_file), pem)
            if chain := self._chains[host][node]:
                key = cast(PublicKey, chain[0].public_key())
            else:  # The file is damaged or gone.
                private = new_key()
                key = private.public_key()
                await self._write(host, Path(tls.key_file or tls.cert_file), key_pem(private))
            await self._write(host, Path(tls.cert_file), authority.certify(holder, key, names))

    async def _write(self, host: str, path: Path, pem: bytes) -> None:
        await self._hosts[host].call(remote_files.write_pem, path=str(path), pem=pem.decode())


async def restore_access(config: Config, show: Callable[[str], None], *, new_ca: bool) -> list[str]:
    """Make this machine and the nodes accept each other again. Returns the renewed nodes.

    A host that does not answer is left out, since replacing it takes working certificates.
    """
    async with aclosing(Hosts(logins_for(config), show)) as hosts:
        directories, failures = await hosts.open_cluster(config)
        if not directories:
            raise Obstructed(failures, "Nothing was changed")
        for each in failures:
            show(
                f"note: {each.host} is left out: {each.problem}."
                " If it returns, run `primacy deploy`."
            )
        renewal = Renewal(config, hosts)
        await on_all(directories, lambda host: renewal.read(host, directories[host]))
        if renewal.is_outdated:
            raise Rejected(OUTDATED, hint="Run `primacy config fetch` first.")
        if new_ca:
            renewal.add_authority()
        renewal.check()
        return await renewal.carry_out()
