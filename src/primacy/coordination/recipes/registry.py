"""A service registry in which an instance is listed for as long as it sends heartbeats.

The services `primary` and `replica` are published by the database cluster. They are kept among the
cluster's own keys, so store users cannot forge them.
"""

import asyncio
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address

import msgspec

from primacy.coordination.api import Delete, Put, Store, Txn
from primacy.coordination.pagination import read_all
from primacy.coordination.recipes.checks import Check, passes
from primacy.coordination.recipes.keys import DEFAULT_TTL_S, RELEASE_WITHIN_S
from primacy.coordination.recipes.operations import CLOCK, background, get
from primacy.errors import LeaseLost, OutcomeUnknown, Rejected, Unavailable
from primacy.model import Address
from primacy.runtime.decoding import from_json

APPLICATION_PREFIX = "primacy/services/"
CLUSTER_PREFIX = "cluster/services/"
CLUSTER_SERVICES = ("primary", "replica", "replica-analytics", "replica-backup", "replica-delayed")
CHECKS_PER_TTL = 4

_LABEL = re.compile(r"[a-z0-9][a-z0-9-]{0,61}")
_HOST = re.compile(r"(?=.{1,253}$)([\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)
"""A host name of up to 253 characters, whose labels have up to 63, such as `db1.example.com`."""


class Instance(msgspec.Struct, frozen=True, order=True):
    """One address of a service. The service's name must be a lower-case DNS label."""

    service: str
    host: str
    port: int

    def __post_init__(self) -> None:
        if not _LABEL.fullmatch(self.service):
            hint = "Use up to 62 lower-case letters, digits and hyphens."
            raise Rejected(f"invalid service name {self.service[:100]!r}", hint=hint)
        if not (_HOST.fullmatch(self.host) or packed_ip(self.host)) or not 0 < self.port < 65536:
            raise Rejected(f"invalid address {self.address[:300]!r}", hint="Write HOST:PORT.")

    @property
    def address(self) -> str:
        return str(Address(self.host, self.port))

    @property
    def key(self) -> str:
        return _prefix(self.service) + self.address


def packed_ip(host: str) -> bytes | None:
    """Return the bytes of an IP address, or None for a host name."""
    with suppress(ValueError):
        return ip_address(host).packed
    return None


def _prefix(service: str) -> str:
    return f"{CLUSTER_PREFIX if service in CLUSTER_SERVICES else APPLICATION_PREFIX}{service}/"


def decode_instances(records: Iterable[tuple[str, bytes]]) -> list[Instance]:
    """Decode keys and values, skipping those that are malformed or under the wrong key."""
    found = []
    for key, value in records:
        with suppress(msgspec.DecodeError, ValueError, Rejected):
            if (instance := from_json(value, Instance)).key == key:
                found.append(instance)
    return sorted(found)


class Registry:
    """Registers and finds the healthy instances of services."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def instances(self, service: str | None = None) -> list[Instance]:
        """Return the instances of one service, or of all."""
        prefixes = [APPLICATION_PREFIX, CLUSTER_PREFIX] if service is None else [_prefix(service)]
        pages = [await read_all(self._store, each) for each in prefixes]
        return decode_instances((item.key, item.value) for page in pages for item in page.items)

    async def heartbeat(self, instance: Instance, *, ttl_s: float = DEFAULT_TTL_S) -> None:
        """List the instance for the next `ttl_s` seconds. Repeated calls form a TTL check."""
        key = _application_key(instance)
        value = msgspec.json.encode(msgspec.structs.asdict(instance) | {"ttl_s": float(ttl_s)})
        if (item := await get(self._store, key)) and item.value == value:
            with suppress(LeaseLost, Rejected):  # Rejected: the lease is another client's.
                await self._store.renew(item.lease)
                return
        lease = await self._store.grant(ttl_s)
        await self._store.txn(Txn(then=(Put(key, value, lease.lease),)))

    async def deregister(self, instance: Instance) -> None:
        """Remove the instance at once."""
        await self._store.txn(Txn(then=(Delete(_application_key(instance)),)))

    async def keep_registered(
        self,
        instance: Instance,
        check: Check | None = None,
        *,
        ttl_s: float = DEFAULT_TTL_S,
        on_change: Callable[[str], None] = lambda _: None,
    ) -> None:
        """List the instance while `check` passes, until cancelled. It survives store outages.

        The check runs, and times out, every quarter of `ttl_s`. `on_change` receives "passing",
        "failing" or "store unreachable".
        """
        reported = ""
        try:
            while True:
                if (state := await self._update(instance, check, ttl_s)) != reported:
                    on_change(reported := state)
                await CLOCK.sleep(ttl_s / CHECKS_PER_TTL)
        finally:
            with suppress(Unavailable, OutcomeUnknown):  # The entry then expires.
                async with background(self.deregister(instance)) as removal:
                    await asyncio.wait([removal], timeout=RELEASE_WITHIN_S)

    async def _update(self, instance: Instance, check: Check | None, ttl_s: float) -> str:
        with suppress(Unavailable, OutcomeUnknown, LeaseLost):
            if check is None or await passes(check, ttl_s / CHECKS_PER_TTL):
                await self.heartbeat(instance, ttl_s=ttl_s)
                return "passing"
            await self.deregister(instance)
            return "failing"
        return "store unreachable"


def _application_key(instance: Instance) -> str:
    if instance.service in CLUSTER_SERVICES:
        hint = "Choose another name."
        raise Rejected(f"the service {instance.service!r} belongs to the cluster", hint=hint)
    return instance.key
