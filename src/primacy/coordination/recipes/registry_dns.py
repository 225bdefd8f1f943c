"""An authoritative DNS server for the service registry, over UDP and TCP.

    SERVICE.DOMAIN          A, AAAA and SRV
    _SERVICE._tcp.DOMAIN    SRV
    HEX._ip.DOMAIN          the target that an SRV record gives for an IP address

It answers from watched caches, so it keeps its last answers while the store is unreachable.
"""

import asyncio
import random
import socket
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, closing, suppress
from ipaddress import ip_address
from typing import Any, cast

from dns import flags, message, name, opcode, rcode, rdataclass, rdatatype, rrset
from dns.exception import DNSException

from primacy.coordination.api import Store
from primacy.coordination.recipes.cache import WatchedConfig
from primacy.coordination.recipes.operations import CLOCK
from primacy.coordination.recipes.registry import (
    APPLICATION_PREFIX,
    CLUSTER_PREFIX,
    Instance,
    decode_instances,
    packed_ip,
)
from primacy.errors import Rejected
from primacy.model import Address

RECORD_TTL_S = 1
RECORDS_MAX = 128
"""A larger service is answered with a random sample."""
UDP_BYTES_MAX = 1232
"""The largest UDP answer that is not fragmented on any IPv6 link."""
DOMAIN_BYTES_MAX = 128
TCP_IDLE_S = 10.0
RESOLVE_EVERY_S = 30.0
RESOLVE_WITHIN_S = 2.0

Records = dict[name.Name, set[tuple[str, str]]]
"""The type and text of each record, by owner name."""


class Zone:
    """Answers queries for one domain. No I/O."""

    def __init__(self, domain: str) -> None:
        invalid = Rejected(f"invalid domain {domain[:200]!r}", hint="Use one such as primacy.")
        try:
            self._origin = name.from_text(domain)
        except DNSException as error:
            raise invalid from error
        if not 1 < len(str(self._origin)) <= DOMAIN_BYTES_MAX:
            raise invalid
        # The name server, mailbox, serial number, refresh, retry and expiry times, and the TTL of a
        # negative answer.
        self._soa = f"{self._origin} {self._origin} 1 60 60 60 {RECORD_TTL_S}"
        self._records: Records = {}

    def load(self, instances: Iterable[Instance], addresses: dict[str, set[str]]) -> None:
        """Replace all records. `addresses` has the IP addresses of host names."""
        records: Records = defaultdict(set, {self._origin: {("SOA", self._soa)}})
        # These names have no records, but must exist because names below them do.
        records |= {self._name("_tcp"): set(), self._name("_ip"): set()}
        for each in instances:
            # An SRV record must point to a name, so an instance with only an IP address is given
            # one.
            if packed := packed_ip(each.host):
                target = self._name(f"{packed.hex()}._ip")
                ips = {str(ip_address(packed))}
            else:
                target = name.from_text(each.host)
                ips = addresses.get(each.host, set())
            hosts = {("AAAA" if ":" in ip else "A", ip) for ip in ips}
            srv = ("SRV", f"0 1 {each.port} {target}")  # Priority 0 and weight 1.
            if packed:
                records[target] = hosts
            records[self._name(each.service)] |= {srv, *hosts}
            records[self._name(f"_{each.service}._tcp")].add(srv)
        self._records = dict(records)

    def answer(self, wire: bytes, *, is_udp: bool) -> bytes | None:
        """Return the response, or None for something that is not a query."""
        try:
            query = message.from_wire(wire)
            response = message.make_response(query, our_payload=UDP_BYTES_MAX, pad=0)
            response.set_rcode(self._fill(query, response))
            # Every client accepts 512 bytes over UDP, and 65,535 over TCP.
            size = min(max(query.payload, 512), UDP_BYTES_MAX) if is_udp else 65535
            return response.to_wire(max_size=size, prefer_truncation=True)
        except DNSException, ValueError:
            return None

    def _fill(self, query: message.Message, response: message.Message) -> rcode.Rcode:
        """Add the records to `response`, and return its result code."""
        if query.opcode() != opcode.QUERY or len(query.question) != 1:
            return rcode.NOTIMP
        if query.edns > 0:
            return rcode.BADVERS
        question = query.question[0]
        if not question.name.is_subdomain(self._origin) or question.rdclass != rdataclass.IN:
            return rcode.REFUSED
        response.flags |= flags.AA
        response.answer = self._find(question.name, rdatatype.to_text(question.rdtype))
        if not response.answer:
            response.authority = self._find(self._origin, "SOA")
        elif question.rdtype == rdatatype.SRV:
            for target in {each.target for each in response.answer[0]}:
                response.additional += self._find(target, "A") + self._find(target, "AAAA")
        return rcode.NOERROR if question.name in self._records else rcode.NXDOMAIN

    def _find(self, owner: name.Name, wanted: str) -> list[rrset.RRset]:
        if wanted == "ANY":  # RFC 8482 allows an answer with the records of one type.
            wanted = min((kind for kind, _ in self._records.get(owner, ())), default=wanted)
        texts = [text for kind, text in self._records.get(owner, ()) if kind == wanted]
        texts = random.sample(texts, min(len(texts), RECORDS_MAX))
        return [rrset.from_text_list(owner, RECORD_TTL_S, "IN", wanted, texts)] if texts else []

    def _name(self, relative: str) -> name.Name:
        return name.from_text(relative, self._origin)


class DnsServer(asyncio.DatagramProtocol):
    """Keeps a zone in step with the registry and serves it."""

    def __init__(self, store: Store, zone: Zone) -> None:
        self._zone = zone
        self._caches = {p: WatchedConfig(store, p) for p in (APPLICATION_PREFIX, CLUSTER_PREFIX)}
        self._addresses: dict[str, set[str]] = {}

    async def run(self, address: Address, on_ready: Callable[[], None]) -> None:
        """Serve until cancelled."""
        loop = asyncio.get_running_loop()
        where = (address.host, address.port)
        async with AsyncExitStack() as stack:
            for cache in self._caches.values():
                await stack.enter_async_context(cache)
            await self._reload()
            stack.enter_context(closing(await asyncio.start_server(self._serve_tcp, *where)))
            udp, _ = await loop.create_datagram_endpoint(lambda: self, where)
            stack.callback(udp.close)
            on_ready()
            tasks = await stack.enter_async_context(asyncio.TaskGroup())
            for cache in self._caches.values():
                tasks.create_task(self._follow(cache))
            while True:
                await CLOCK.sleep(RESOLVE_EVERY_S)
                await self._reload(resolve_all=True)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._udp = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, sender: Any) -> None:
        if response := self._zone.answer(data, is_udp=True):
            self._udp.sendto(response, sender)

    async def _serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            while True:
                async with asyncio.timeout(TCP_IDLE_S):
                    # Over TCP, each message follows its length in two bytes.
                    query = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
                    if (response := self._zone.answer(query, is_udp=False)) is None:
                        return
                    writer.write(len(response).to_bytes(2) + response)
                    await writer.drain()

    async def _follow(self, cache: WatchedConfig) -> None:
        async for _ in cache.updates():
            await self._reload()

    def _instances(self) -> list[Instance]:
        caches = self._caches.items()
        return decode_instances((p + k, value) for p, cache in caches for k, value in cache.items())

    async def _reload(self, *, resolve_all: bool = False) -> None:
        """Look up the new host names, or with `resolve_all` all of them, and rebuild the zone."""
        hosts = {each.host for each in self._instances() if not packed_ip(each.host)}
        due = hosts if resolve_all else hosts - self._addresses.keys()
        self._addresses = {host: self._addresses.get(host, set()) for host in hosts}
        async with asyncio.TaskGroup() as tasks:
            for host in due:
                tasks.create_task(self._resolve(host))
        self._zone.load(self._instances(), self._addresses)

    async def _resolve(self, host: str) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):  # The last known addresses stay.
            async with asyncio.timeout(RESOLVE_WITHIN_S):
                found = await loop.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            # The fifth field is the socket address, which begins with the IP address.
            self._addresses[host] = {str(each[4][0]) for each in found}
