"""`primacy registry`: register services, list them, and serve them over DNS."""

import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated

import msgspec
import typer

from primacy.cli.commands.lock import TtlOption
from primacy.cli.format import echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption
from primacy.cli.signals import run_until_terminated
from primacy.cli.store_option import OpeningStore, StoreOption, chosen_store
from primacy.coordination.api import Store
from primacy.coordination.recipes.checks import http_check, tcp_check
from primacy.coordination.recipes.keys import DEFAULT_TTL_S
from primacy.coordination.recipes.registry import Instance, Registry
from primacy.errors import Rejected
from primacy.model import Address
lazy from primacy.coordination.recipes.registry_dns import DnsServer, Zone

app = typer.Typer(help="Register services and find them, also over DNS.", no_args_is_help=True)

ServiceArgument = Annotated[str, typer.Argument(help="The service's name, a DNS label.")]
AddressArgument = Annotated[str, typer.Argument(help="The instance's HOST:PORT.")]


@app.command("list")
def list_instances(
    *,
    service: Annotated[str | None, typer.Argument(help="Show only this service.")] = None,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the healthy instances, including the cluster's primary and replicas."""

    async def work(opened: Store) -> None:
        found = await Registry(opened).instances(service)
        if as_json:
            echo_json({"instances": msgspec.to_builtins(found)})
        else:
            echo(
                "\n".join(f"{each.service:<16} {each.address}" for each in found) or "No instances."
            )

    _run(chosen_store(store, config), work)


@app.command()
def register(  # noqa: PLR0913 - one parameter per option.
    *,
    service: ServiceArgument,
    address: AddressArgument,
    tcp: Annotated[bool, typer.Option("--tcp", help="Check that the port is open.")] = False,
    http: Annotated[str | None, typer.Option(help="Check that this URL returns 2xx.")] = None,
    ttl_s: TtlOption = DEFAULT_TTL_S,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Keep an instance listed while this command runs and the check passes."""
    instance = _instance(service, address)
    if tcp and http is not None:
        raise Rejected("--tcp and --http were both given", hint="Use one of them.")
    check = tcp_check(instance.host, instance.port) if tcp else None
    check = check if http is None else http_check(http)
    report = partial(_report, instance, as_json=as_json)

    async def work(opened: Store) -> None:
        await Registry(opened).keep_registered(instance, check, ttl_s=ttl_s, on_change=report)

    _run(chosen_store(store, config), work)


@app.command()
def heartbeat(
    *,
    service: ServiceArgument,
    address: AddressArgument,
    ttl_s: TtlOption = DEFAULT_TTL_S,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """List an instance for the next --ttl seconds, and exit."""
    instance = _instance(service, address)
    _run(chosen_store(store, config), lambda s: Registry(s).heartbeat(instance, ttl_s=ttl_s))
    _report(instance, "passing", as_json=as_json)


@app.command()
def deregister(
    *,
    service: ServiceArgument,
    address: AddressArgument,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Remove an instance until its next heartbeat."""
    instance = _instance(service, address)
    _run(chosen_store(store, config), lambda opened: Registry(opened).deregister(instance))
    _report(instance, "removed", as_json=as_json)


@app.command()
def dns(
    *,
    listen: Annotated[str, typer.Option(help="HOST:PORT for UDP and TCP.")] = "127.0.0.1:8600",
    domain: Annotated[str, typer.Option(help="Services are named SERVICE.DOMAIN.")] = "primacy",
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Answer A, AAAA and SRV queries for the registered services."""
    own = _instance("dns", listen)
    zone = Zone(domain)
    address = Address(own.host, own.port)
    ready = partial(_report, own, "serving", as_json=as_json)
    _run(chosen_store(store, config), lambda opened: DnsServer(opened, zone).run(address, ready))


def _instance(service: str, address: str) -> Instance:
    # HOST:PORT, where an IPv6 address may be in brackets.
    if (parts := re.fullmatch(r"\[?(.+?)\]?:([0-9]{1,5})", address)) is None:
        raise Rejected(f"invalid address {address[:300]!r}", hint="Write HOST:PORT.")
    return Instance(service, parts[1], int(parts[2]))


def _report(instance: Instance, state: str, *, as_json: bool) -> None:
    if as_json:
        echo_json(msgspec.to_builtins(instance) | {"state": state}, is_compact=True)
    else:
        echo(f"{instance.service} {instance.address}: {state}")


def _run(opening: OpeningStore, work: Callable[[Store], Awaitable[None]]) -> None:
    async def run() -> int:
        async with opening as store:
            await work(store)
        return 0

    if code := run_until_terminated(run()):
        raise typer.Exit(code)
