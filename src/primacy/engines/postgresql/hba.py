"""The rules of `pg_hba.conf` for applications: the configured ones, narrowed in two ways.

The superuser is admitted only by a rule that names it. On the primary, a client is admitted only
from the server's own host, from which every routed connection comes, or from the networks of
`router.direct_clients`. Any other would bypass the reply gate. Physical replication is not limited
by address, because it cannot confirm a write.
"""

import re
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network, summarize_address_range
from typing import NamedTuple, Self

# `_RULE` matches a line such as `host app,"my db" all 10.0.0.0/24 md5`, which may end with options.
# A `_FIELD` is one name, and a `_LIST` has the databases or the users.
_FIELD = r'(?:"[^"]*"|[^\s",@#][^\s",#]*)'
_LIST = rf"{_FIELD}(?:,{_FIELD})*"
_RULE = re.compile(
    rf"(host(?:ssl|nossl|gssenc|nogssenc)?) +({_LIST}) +({_LIST}) +([\w.:/-]+)"
    r' +([a-z][\w-]*)((?: +\w+=(?:"[^"]*"|[^\s"]+))*)'
)


class Rule(NamedTuple):
    """One line of `pg_hba.conf`, with each field as it is written."""

    kind: str
    databases: str
    users: str
    address: str
    method: str
    options: str = ""

    @classmethod
    def parse(cls, line: str) -> Self | None:
        match = _RULE.fullmatch(line)
        return cls(*match.groups()) if match else None

    def names(self, user: str) -> bool:
        return user in (each.strip('"') for each in re.findall(_FIELD, self.users))

    def __str__(self) -> str:
        return f"{self.without_options}{self.options}"

    @property
    def without_options(self) -> str:
        """The rule without its options, which may contain a password."""
        return " ".join(self[:-1])


def parse_rules(lines: Iterable[str]) -> list[Rule]:
    return list(filter(None, map(Rule.parse, lines)))


def with_superuser_refused(rules: Sequence[Rule], superuser: str) -> list[Rule]:
    """Put rules in front that decide the superuser's logins, since the first match counts."""
    users = f'"{superuser}"'
    own = [
        each._replace(users=users)
        for each in rules
        if each.names(superuser) or (each.names("all") and each.method == "reject")
    ]
    return [*own, Rule("host", "all,replication", users, "all", "reject"), *rules]


def with_bypass_refused(
    rules: Sequence[Rule], direct_clients: Sequence[str], listen_hosts: Iterable[str]
) -> list[Rule]:
    """Return rules that admit the same clients, but only from this host and the listed networks.

    `listen_hosts` are the addresses on which the server listens.
    """
    networks = [ip_network(each) for each in direct_clients]
    if all(each.address == "all" for each in rules):
        addresses = ["samehost", *map(str, networks)]
        admitted = [each._replace(address=address) for each in rules for address in addresses]
        physical = (each for each in rules if "replication" in re.findall(_FIELD, each.databases))
        return [*admitted, *(each._replace(databases="replication") for each in physical)]
    # A rule with an address of its own cannot be narrowed, so all other networks are refused.
    networks += map(ip_network, own_addresses(listen_hosts))
    return [*(Rule("host", "all", "all", str(it), "reject") for it in _outside(networks)), *rules]


def own_addresses(listen_hosts: Iterable[str]) -> Iterator[str]:
    """Yield the addresses from which this host connects to itself, as the kernel chooses them."""
    yield "127.0.0.1"
    for host in listen_hosts:
        with suppress(OSError):  # The server cannot listen on such an address either.
            for family, kind, _, _, address in socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM):
                with suppress(OSError), socket.socket(family, kind) as probe:
                    probe.connect(address)  # This sends nothing.
                    yield probe.getsockname()[0]


def _outside(networks: Sequence[IPv4Network | IPv6Network]) -> Iterator[IPv4Network | IPv6Network]:
    """Yield networks that together contain every address that `networks` do not."""
    for everything in (ip_network("0.0.0.0/0"), ip_network("::/0")):
        address = type(everything[0])
        spans = sorted((int(n[0]), int(n[-1])) for n in networks if n.version == everything.version)
        first = 0
        for start, end in [*spans, (everything.num_addresses, 0)]:
            if first < start:
                yield from summarize_address_range(address(first), address(start - 1))
            first = max(first, end + 1)


def covers(networks: Iterable[str], address: str) -> bool:
    """Whether one of the networks contains an IP address."""
    return any(ip_address(address) in ip_network(each, strict=False) for each in networks)
