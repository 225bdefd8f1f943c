"""`primacy certs`: create, show, issue and rotate the cluster's certificates.

`rotate` usually works through the store (`security/rotation.py`). There are two exceptions:

- If this machine's or a node's certificate is not accepted, a deployed cluster is first repaired
  over SSH (`deploy/certificates.py`).
- If the CA's key is lost, or `--ca` needs SSH, the nodes are made to trust a new CA but keep their
  keys. A later `rotate` replaces those, once the clients trust that CA.

A *bundle* is the directory of configuration and keys that one host needs. `singles` are store
clients that each talk to one member only, so that they show which members answer.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from cryptography import x509

from primacy.cli.commands.users import checked_file_name
from primacy.cli.current_nodes import current_config
from primacy.cli.format import complain, console, echo, echo_json, table
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.clock import SystemClock
from primacy.cluster.control.status_reader import poll_members
from primacy.config import Config, path_of
from primacy.config.loader import HOST_DIRECTORY
from primacy.deploy.certificates import restore_access
from primacy.deploy.logins import is_deployed
from primacy.errors import PrimacyError, Rejected, Unavailable
from primacy.model import NodeId
from primacy.net.tls import Identity, Kind
from primacy.node.store.access import singles_of, store_of
from primacy.runtime.files import lock_directory
from primacy.security import bundles
from primacy.security.authority import CA_DAYS, is_generated, read_certificates
from primacy.security.inspection import admin_expiry_s
from primacy.security.records import REQUESTS_PREFIX, Records
from primacy.security.rotation import Rotation
from primacy.security.successors import successors_in
from primacy.textfile import read_text

POLL_S = 1.0

app = typer.Typer(help="Show, issue and rotate TLS certificates.")

DaysOption = Annotated[
    int | None,
    typer.Option(
        min=1, max=CA_DAYS, help="Days until they expire.", show_default="as long as the CA"
    ),
]
TimeoutOption = Annotated[
    float, typer.Option("--timeout", min=1, max=3600, help="Seconds to wait for each node.")
]


@app.callback(invoke_without_command=True)
def _default(
    context: typer.Context, *, config: ConfigOption = None, as_json: JsonOption = False
) -> None:
    if context.invoked_subcommand is None:
        show(config=config, as_json=as_json)
    elif config or as_json:
        raise Rejected("an option precedes the subcommand", hint="Put it after the subcommand.")


@app.command()
def show(*, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """List the certificates that the nodes use and when they expire."""
    cluster = _config_with_tls(config)
    ca = cluster.directory / cluster.tls.ca_file
    admin = cluster.directory / cluster.tls.admin_file
    rows = [_row("ca", each, ca) for each in read_certificates(ca)]
    reported = run_to_end(_reported_certificates(cluster))
    for node in cluster.members:
        if node in reported:
            certificate = x509.load_pem_x509_certificate(reported[node])
            rows.append(_row(f"node {node}", certificate, "reported by the node", reported[node]))
        elif (path := Path(cluster.node_tls(node).cert_file)).exists():
            rows.append(_row(f"node {node}", read_certificates(path)[0], path, path.read_bytes()))
    if admin.exists():
        rows.append(_row("admin", read_certificates(admin)[0], admin))
    if as_json:
        echo_json({"mode": cluster.tls.mode, "certificates": rows})
    else:
        columns = ("holder", "expires", "days_left", "renewed_until", "issuer", "source")
        console().print(table(columns, [[str(row[key]) for key in columns] for row in rows]))


@app.command()
def init(*, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Create a CA, certificates and host bundles for a cluster that has none yet."""
    cluster = loaded(config)
    bundles.create_certificates(cluster)
    bundles.create_secret(cluster.directory / (cluster.api.token_file or bundles.TOKEN_FILE))
    bundle_paths = [str(_write_bundle(config, node, None)) for node in cluster.members]
    if as_json:
        echo_json({"bundles": bundle_paths})
    else:
        echo("Copy each bundle into the configuration directory of its host:")
        echo("\n".join(f"  {each}" for each in bundle_paths))
        echo(
            "Then use `primacy config apply` to set tls.mode to allow, prefer and require in turn."
        )


@app.command()
def issue(
    *,
    node: Annotated[str, typer.Option(help="Write a new bundle for this node.")] = "",
    user: Annotated[str, typer.Option(help="Write a certificate for this store user.")] = "",
    admin: Annotated[str, typer.Option(help="Write a certificate for this administrator.")] = "",
    days: DaysOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Issue one certificate. This needs the CA key, but not a running cluster."""
    if sum(map(bool, (node, user, admin))) != 1:
        raise Rejected("one holder must be named", hint="Use --node, --user or --admin.")
    cluster = loaded(config)
    authority = bundles.authority_of(cluster)
    if node:
        path = _write_bundle(config, node, days)
    else:
        holder = Identity(Kind.USER if user else Kind.ADMIN, checked_file_name(user or admin))
        path = cluster.directory / "tls" / f"{holder.kind.name.lower()}-{holder.name}.pem"
        bundles.write_file(path, authority.issue(holder, days=days))
    if as_json:
        echo_json({"path": str(path), "ca": str(cluster.directory / cluster.tls.ca_file)})
    else:
        echo(f"Wrote {path}. It contains a private key.")


@app.command()
def rotate(
    *,
    ca: Annotated[bool, typer.Option("--ca", help="Also replace the CA, even a lost one.")] = False,
    node: Annotated[str, typer.Option(help="Rotate only this node's certificate.")] = "",
    days: DaysOption = None,
    timeout_s: TimeoutOption = 60.0,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Give the running nodes new keys and certificates, without a restart."""
    cluster = _config_with_tls(config)
    if node and ca:
        raise Rejected("a new CA concerns every node", hint="Leave out --node.")
    if node:
        cluster.node(node)  # Raises for an unknown name.
    nodes = [NodeId(node)] if node else list(cluster.members)
    is_key_lost = ca and bundles.current_authority(cluster) is None
    if is_key_lost:
        _check_replaceable(cluster)
    else:
        bundles.authority_of(cluster)  # Raises unless the CA's key is here.
    rotated: Sequence[str] = nodes
    needs_ssh = is_deployed(cluster) and (is_key_lost or run_to_end(_is_locked_out(cluster, nodes)))
    if needs_ssh and ca:
        rotated = run_to_end(restore_access(cluster, complain, new_ca=True))
    elif is_key_lost:
        _run_rotation_step(cluster, nodes, timeout_s, Rotation.add_authority)
        rotated = []
    else:
        if needs_ssh:
            run_to_end(restore_access(cluster, complain, new_ca=False))
            run_to_end(_await_access(cluster, nodes, timeout_s))
        _run_rotation_step(
            cluster, nodes, timeout_s, lambda rotation: rotation.rotate(nodes, days=days, new_ca=ca)
        )
    if as_json:
        echo_json({"rotated": list(rotated), "is_new_ca": ca})
    else:
        # The two exceptions above replace `rotated`, and leave the rotation incomplete.
        _print_rotated(cluster, rotated, is_new_ca=ca, is_complete=rotated is nodes)


def _print_rotated(
    config: Config, nodes: Sequence[str], *, is_new_ca: bool, is_complete: bool
) -> None:
    if is_complete:
        echo(f"Rotated the certificates of {', '.join(nodes)}.")
    else:
        echo("The administrator has a valid certificate, and the nodes trust the new CA too.")
        if nodes:
            echo(f"Renewed the certificates of {', '.join(nodes)} over SSH, with the same keys.")
    if is_new_ca:
        first = "" if is_complete else "`primacy certs rotate`, and "
        echo(f"Give clients the new {config.tls.ca_file} and issue their certificates again.")
        echo(f"Then run {first}`primacy certs retire` to stop trusting the old CA.")


def _check_replaceable(config: Config) -> None:
    """Refuse to create a CA on a node's host, or beside the user's own."""
    if config.directory == HOST_DIRECTORY:
        raise Rejected(
            "the CA's key is not here, and does not belong on a node's host",
            hint="Run this command in the administrator's directory. If that is lost,"
            " `primacy config fetch HOST` rebuilds it.",
        )
    trusted = read_certificates(config.directory / config.tls.ca_file)
    if not any(is_generated(each.subject) for each in trusted):
        raise Rejected("this cluster uses your own CA", hint="Replace the files on each host.")


async def _is_locked_out(config: Config, nodes: Sequence[NodeId]) -> bool:
    """Whether a missing or invalid certificate keeps this machine from talking to a node."""
    if admin_expiry_s(config) < SystemClock().wall_s():
        return True
    async with singles_of(config) as singles:
        _, untrusted = await poll_members(singles)
    return not untrusted.keys().isdisjoint(nodes)


async def _await_access(config: Config, nodes: Sequence[NodeId], timeout_s: float) -> None:
    """Wait while the nodes load their renewed files and elect the store's leader."""
    complain("waiting for the nodes to accept each other")
    with suppress(TimeoutError):  # The rotation then names what is wrong.
        async with asyncio.timeout(timeout_s), store_of(config) as store:
            while True:
                with suppress(Unavailable):
                    await store.range(REQUESTS_PREFIX)  # Any read shows that there is a leader.
                    if not await _is_locked_out(config, nodes):
                        return
                await SystemClock().sleep(POLL_S)


@app.command()
def retire(
    *, timeout_s: TimeoutOption = 60.0, config: ConfigOption = None, as_json: JsonOption = False
) -> None:
    """Stop trusting earlier CAs, and with them every certificate that they issued."""
    cluster = _config_with_tls(config)
    bundles.authority_of(cluster)  # Raises unless the CA's key is here.
    _run_rotation_step(cluster, cluster.members, timeout_s, Rotation.retire)
    if as_json:
        echo_json({"is_done": True})
    else:
        echo("The nodes now trust only the current CA.")


def _run_rotation_step(
    config: Config,
    nodes: Sequence[NodeId],
    timeout_s: float,
    step: Callable[[Rotation], Awaitable[None]],
) -> None:
    """Run one step of a rotation under a local lock, unless one of `nodes` is down."""

    async def run() -> None:
        async with singles_of(config) as singles:
            running, untrusted = await poll_members(singles)
        # If none answers, the store's own error names the cause.
        if running and (down := [n for n in nodes if n not in running and n not in untrusted]):
            raise Unavailable(
                f"{', '.join(down)} must take part, but cannot be reached",
                hint="Nothing was changed. Start those nodes, or run `primacy node remove` for any"
                " that is gone for good. `primacy certs rotate --node NAME` gives a running node a"
                " new certificate of the same CA.",
            )
        async with store_of(config) as store:
            records = Records(store, config.base_secret(), SystemClock())
            await step(Rotation(config, records, timeout_s, complain))

    ca_directory = (config.directory / bundles.CA_KEY_FILE).parent
    ca_directory.mkdir(exist_ok=True)
    lock = lock_directory(ca_directory)
    try:
        run_to_end(run())
    finally:
        os.close(lock)


def _config_with_tls(config: Path | None) -> Config:
    cluster = current_config(config)
    if cluster.tls.mode == "off":
        raise Rejected(
            "this cluster does not use TLS", hint="Run `primacy certs init`, then set tls.mode."
        )
    return cluster


def _write_bundle(config: Path | None, node: str, days: int | None) -> Path:
    path = path_of(config)
    return bundles.write_bundle(loaded(config), read_text(path), node, name=path.name, days=days)


async def _reported_certificates(config: Config) -> dict[NodeId, bytes]:
    """Return the certificates that the nodes have reported so far, without waiting for more."""
    try:
        async with store_of(config) as store:
            records = Records(store, config.base_secret(), SystemClock())
            # The last argument is the time to wait.
            reports = await records.reports(config.members, lambda each: bool(each.chain), 0)
    except PrimacyError as error:
        complain(f"showing only the files on this host, because {error.what}")
        return {}
    return {node: each.chain for node, each in reports.items()}


def _row(
    holder: str, certificate: x509.Certificate, source: object, pem: bytes = b""
) -> dict[str, str | int]:
    """Describe a certificate for `show`. `pem` is the whole file of a node's certificate."""
    expires = certificate.not_valid_after_utc
    # A node's file can have successors, later certificates to which it moves by itself.
    last_expiry = max(each.not_valid_after_utc for each in (certificate, *successors_in(pem)))
    return {
        "holder": holder,
        "expires": expires.strftime("%Y-%m-%dT%H:%M:%SZ"),
        "days_left": (expires - datetime.now(UTC)).days,
        "renewed_until": last_expiry.strftime("%Y-%m-%d") if last_expiry > expires else "-",
        "issuer": certificate.issuer.rfc4514_string().partition(",")[0].removeprefix("CN="),
        "serial": f"{certificate.serial_number:x}",
        "source": str(source),
    }
