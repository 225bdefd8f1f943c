"""`primacy shard gateway`: the files with which hosts run the gateway as a service.

The *gateway* lets ordinary PostgreSQL clients use the shards as one database. Its *bundle* is a
directory with its settings and certificates, which is copied to each of its hosts.
"""

import dataclasses
from pathlib import Path
from typing import Annotated
from urllib.parse import quote

import msgspec
import tomlkit
import typer

from primacy.cli.commands.shard.options import with_store
from primacy.cli.commands.shard.serve import check_engine
from primacy.cli.format import echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption, loaded
from primacy.config import Config
from primacy.coordination.embedded.access import Grants
from primacy.deploy.urls import portable_url
from primacy.errors import Rejected
from primacy.gateway.postgresql.service_file import FILE_NAME, PORT, GatewayFile
from primacy.net.tls import Identity, Kind
from primacy.operations.sharding import sharded_url
from primacy.security import bundles, users
from primacy.security.authority import CA_DAYS, Authority, chain_pem
from primacy.sharding.map.storage import PREFIX, read_map
from primacy.sharding.map.url import ShardedUrl

HOSTS_MAX = 64
NAME = "gateway"
BUNDLE = "shards.gateway"
"""The dot keeps it apart from the bundles of nodes."""
CA_KEY_FILE = "ca/gateway.key"
CA_FILE = "tls/gateway-ca.crt"


def gateway(
    *,
    host: Annotated[
        list[str], typer.Option(help="A name or address by which clients reach it. Repeatable.")
    ],
    port: Annotated[int, typer.Option(min=1, max=65_535, help="The port to listen on.")] = PORT,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write a bundle with which any number of hosts run the gateway, with TLS.

    It has a certificate for those hosts, and that of a store user who may change the shard map.
    Repeat the command to add a host. Clients can keep their CA file.
    """
    cluster = loaded(config)
    database = sharded_url(cluster)
    shard_map = with_store(database, read_map)
    check_engine(shard_map)
    if len(host) > HOSTS_MAX or not all(each.isprintable() and each.strip() for each in host):
        raise Rejected(
            "the hosts are not valid", hint=f"Give up to {HOSTS_MAX} names or addresses."
        )
    authority = _own_authority(cluster)
    files = {"server.pem": authority.issue(Identity(Kind.NODE, NAME), host, CA_DAYS)}
    store = _store_access(cluster, database, files)
    gateway_file = GatewayFile(
        cluster=cluster.cluster.name,
        url=dataclasses.replace(database, secret="", store=store).render(),
        host="::" if any(":" in each for each in host) else "0.0.0.0",
        port=port,
        tls_cert="server.pem",
    )
    files[FILE_NAME] = tomlkit.dumps(msgspec.to_builtins(gateway_file)).encode()
    bundle, ca = cluster.directory / bundles.BUNDLES / BUNDLE, cluster.directory / CA_FILE
    bundles.write_file(cluster.directory / CA_KEY_FILE, authority.pem())
    bundles.write_file(ca, chain_pem([authority.certificate]), mode=bundles.PUBLIC)
    for name, content in files.items():
        bundles.write_file(bundle / name, content)
    url = _client_url(shard_map.shards[shard_map.first_shard].url, host, port, ca)
    portable = portable_url(url)
    if as_json:
        echo_json({"bundle": str(bundle), "ca": str(ca), "url": url, "portable_url": portable})
    else:
        echo(f"Wrote {bundle}. It contains private keys. Copy it to each host, and run")
        echo(f"`primacy service install --gateway {FILE_NAME}` there. Clients connect to:")
        echo(f"  {portable}")


def _own_authority(config: Config) -> Authority:
    """Load or create the gateway's own CA.

    With a certificate of the cluster's CA, a gateway could pass for one of its database servers.
    """
    path = config.directory / CA_KEY_FILE
    name = f"{config.cluster.name}-{NAME}"
    return Authority.load(name, path) if path.exists() else Authority.create(name)


def _store_access(config: Config, database: ShardedUrl, files: dict[str, bytes]) -> str:
    """Add the files that the gateway needs for the store, and return its URL for that."""
    if config.store.url or config.admin_tls() is None:
        return database.store
    files["store.pem"] = bundles.authority_of(config).issue(Identity(Kind.USER, NAME))
    files["ca.crt"] = (config.directory / config.tls.ca_file).read_bytes()

    def grant(old: Grants) -> Grants:
        return Grants(old.read, tuple(sorted({*old.write, PREFIX})))

    with_store(database, lambda store: users.change_grants(store, NAME, grant))
    return f"{database.store.partition('?')[0]}?tls_ca=ca.crt&tls_cert=store.pem"


def _client_url(first_shard: str, hosts: list[str], port: int, ca: Path) -> str:
    """Return the first shard's URL with the gateway's addresses and TLS options instead."""
    login, _, rest = first_shard.partition("?")[0].rpartition("@")
    addresses = ",".join(f"[{each}]:{port}" if ":" in each else f"{each}:{port}" for each in hosts)
    options = f"sslmode=verify-full&sslrootcert={quote(str(ca.absolute()))}&connect_timeout=5"
    head = f"{login}@" if login else "postgresql://"
    return f"{head}{addresses}/{rest.rpartition('/')[2]}?{options}"
