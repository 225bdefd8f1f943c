"""`primacy app-router`: give an application's host a router of its own, and run it.

The cluster's store has a record of each such router, from which its key is derived. The *bundle* is
a directory with what the application's host needs: that key, some nodes' addresses and the CA's
certificate.
"""

import secrets
from pathlib import Path
from typing import Annotated

import msgspec
import tomlkit
import typer

from primacy.cli.commands.users import checked_file_name
from primacy.cli.format import console, echo, echo_json, table
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.config import Config
from primacy.coordination.api import Delete, Put, Txn, unchanged
from primacy.coordination.records import read, read_prefix
from primacy.daemon.app_router import FILE_NAME, RouterFile, load_file, run_app_router
from primacy.errors import AlreadyDone, Conflict, Rejected
from primacy.node.store.access import store_of
from primacy.replication.records import APP_ROUTERS_PREFIX, AppRouterRecord, encoded
from primacy.routing.remote.protocol import key_of
from primacy.security import bundles

app = typer.Typer(help="Manage and run routers on application hosts.", no_args_is_help=True)

ROLES_MAX = 100
ROLE_BYTES_MAX = 128

NameArgument = Annotated[str, typer.Argument(help="The router's name.")]
PortOption = Annotated[
    int, typer.Option(min=1, max=65_535, help="A port on the application's host.")
]


@app.command()
def add(  # noqa: PLR0913 - one parameter per option.
    name: NameArgument,
    *,
    role: Annotated[list[str], typer.Option(help="A role that logs in through it. Repeatable.")],
    rw_port: PortOption = 3307,
    ro_port: PortOption = 3308,
    replace: Annotated[
        bool, typer.Option("--replace", help="Revoke an existing router of this name.")
    ] = False,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a router's credential, and write the bundle for its host."""
    cluster = loaded(config)
    _check(cluster, role, is_one_port=rw_port == ro_port)
    record = AppRouterRecord(
        name=checked_file_name(name), roles=tuple(sorted(set(role))), nonce=secrets.token_bytes(16)
    )
    router_file = RouterFile(
        cluster=cluster.cluster.name,
        name=name,
        key=key_of(cluster.secret(), record).hex(),
        rw_port=rw_port,
        ro_port=ro_port,
        ca_file="" if cluster.tls.mode == "off" else "ca.crt",
        nodes={
            n: (cluster.node(n).host, cluster.node(n).peer_router_port) for n in cluster.members
        },
    )
    bundle = cluster.directory / bundles.BUNDLES / f"app-router.{name}"
    run_to_end(_store(cluster, record, bundle / FILE_NAME, router_file, may_replace=replace))
    bundles.write_file(bundle / FILE_NAME, tomlkit.dumps(msgspec.to_builtins(router_file)).encode())
    if router_file.ca_file:
        authorities = (cluster.directory / cluster.tls.ca_file).read_bytes()
        bundles.write_file(bundle / router_file.ca_file, authorities, mode=bundles.PUBLIC)
    if as_json:
        echo_json({"name": name, "roles": list(record.roles), "bundle": str(bundle)})
    else:
        echo(f"Wrote {bundle}. It contains the router's key. Copy it to the application's host,")
        echo(f"run `primacy app-router run {FILE_NAME}` there, and connect to 127.0.0.1:{rw_port}.")


def _check(config: Config, roles: list[str], *, is_one_port: bool) -> None:
    if config.router.mode != "session":
        raise Rejected(
            "a router on an application's host needs session mode",
            hint='Set router.mode = "session" with `primacy config apply`.',
        )
    if is_one_port:
        raise Rejected("the two ports are the same", hint="Change --rw-port or --ro-port.")
    if len(roles) > ROLES_MAX:
        raise Rejected(f"a router can have at most {ROLES_MAX} roles", hint="Add another router.")
    for role in roles:
        is_valid = role.isprintable() and 0 < len(role.encode()) <= ROLE_BYTES_MAX
        if not is_valid or role.startswith("primacy_"):
            raise Rejected(
                f"{role[:ROLE_BYTES_MAX]!r} is not an application's role",
                hint="Name a database role, other than those of primacy itself.",
            )


async def _store(
    config: Config, record: AppRouterRecord, path: Path, wanted: RouterFile, *, may_replace: bool
) -> None:
    key = APP_ROUTERS_PREFIX + record.name
    async with store_of(config) as store:
        known, mod = await read(store, key, AppRouterRecord)
        if known and not may_replace and known.roles == record.roles and path.is_file():  # noqa: ASYNC240 - a command has nothing else to do.
            same = msgspec.structs.replace(wanted, key=key_of(config.secret(), known).hex())
            if load_file(path) == same:
                raise AlreadyDone(f"the router {record.name} exists, and {path} has its key")
        put = Txn((unchanged(key, mod),), (Put(key, encoded(record)),))
        if (known and not may_replace) or not (await store.txn(put)).is_success:
            raise Conflict(
                f"the router {record.name} exists",
                hint="Use --replace to revoke its key and write a new bundle.",
            )


@app.command()
def remove(name: NameArgument, *, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Revoke a router's credential, and close its connections."""

    async def delete() -> None:
        key = APP_ROUTERS_PREFIX + checked_file_name(name)
        async with store_of(loaded(config)) as store:
            if not (await store.range(key)).items:
                raise AlreadyDone(f"there is no router {name}")
            await store.txn(Txn(then=(Delete(key),)))

    run_to_end(delete())
    if as_json:
        echo_json({"removed": name})
    else:
        echo(f"Removed {name}. If its host was compromised, change the passwords of its roles.")


@app.command("list")
def show(*, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """List the routers and their roles."""

    async def records() -> dict[str, AppRouterRecord]:
        async with store_of(loaded(config)) as store:
            return await read_prefix(store, APP_ROUTERS_PREFIX, AppRouterRecord)

    found = run_to_end(records()).values()
    if as_json:
        echo_json([{"name": each.name, "roles": list(each.roles)} for each in found])
    else:
        console().print(table(("name", "roles"), [[r.name, ", ".join(r.roles)] for r in found]))


@app.command()
def run(
    file: Annotated[Path, typer.Argument(help=f"The {FILE_NAME} of its bundle.")],
    *,
    as_json: JsonOption = False,
) -> None:
    """Run a router on this host, in the foreground. Events are logged to standard error."""
    run_app_router(file, is_json=as_json)
