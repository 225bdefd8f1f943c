"""Finds the logins that a source's `pg_hba.conf` refuses, and that the default rules would admit.

The *source* is a server that is adopted, or a data directory from which a cluster starts.
A cluster's default rules admit every role with a password to every database, from every address
that reaches a router. The source has to do the same, or the user has to write rules.
"""

import re
from collections.abc import Iterable, Sequence
from functools import cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

LOGINS = """
WITH RECURSIVE groups (member, roleid) AS (
  SELECT oid, oid FROM pg_authid
  UNION SELECT g.member, m.roleid FROM groups g JOIN pg_auth_members m ON m.member = g.roleid),
member_of AS (
  SELECT member, array_agg(pg_get_userbyid(roleid)::text) AS names FROM groups GROUP BY member),
rules AS MATERIALIZED (SELECT * FROM pg_hba_file_rules() WITH ORDINALITY WHERE type <> 'local')
SELECT rolname::text, datname::text, ARRAY(
  SELECT ARRAY[type, address, coalesce(netmask, ''),
    CASE WHEN options::text ~ 'clientcert=' THEN 'cert' ELSE auth_method END]
  FROM rules
  WHERE EXISTS (
      SELECT FROM unnest(user_name) AS name WHERE CASE left(name, 1)
        WHEN '+' THEN substr(name, 2) = ANY (names)
        WHEN '/' THEN rolname ~ substr(name, 2)
        ELSE name IN ('all', rolname) END)
    AND EXISTS (
      SELECT FROM unnest(database) AS name WHERE CASE
        WHEN name = 'sameuser' THEN datname = rolname
        WHEN name IN ('samerole', 'samegroup') THEN datname = ANY (names)
        WHEN left(name, 1) = '/' THEN datname ~ substr(name, 2)
        ELSE name IN ('all', datname) AND name <> 'replication' END)
  ORDER BY ordinality)
FROM pg_authid AS role JOIN member_of ON member = role.oid, pg_database AS db
WHERE rolcanlogin AND rolpassword IS NOT NULL AND rolname <> %s
  AND datallowconn AND has_database_privilege(role.oid, db.oid, 'CONNECT')
ORDER BY 1, 2"""
"""Lists each role with a password, except the given one, with each database that it may use, and
the rules that match both. A rule is a type, an address, a mask and a method."""

_PASSWORD_SUFFICES = ("trust", "password", "md5", "scram-sha-256")
_TYPES = ({"host", "hostnogssenc", "hostssl"}, {"host", "hostnogssenc", "hostnossl"})
"""The types of the rules that apply to a connection with TLS, and to one without."""
_LINE = re.compile(
    r"\s*(host\w*)\s+(\S+)\s+(\S+)\s+(\S+)\s+(?:([\d.]+)\s+)?([a-z][\w-]*)(?=\s|$)([^#]*)"
)
"""A rule's type, databases, users, address, separate mask, method and options."""

Network = IPv4Network | IPv6Network
_Rules = tuple[tuple[str, ...], ...]


def newly_admitted(
    logins: Iterable[tuple[str, str, Sequence[Sequence[str]]]], clients: Sequence[str]
) -> list[str]:
    """Describe the rows of `LOGINS` that are refused anywhere in the networks `clients`."""
    networks = [ip_network(each, strict=False) for each in clients]

    @cache
    def is_admitted(rules: _Rules) -> bool:
        return all(
            any(_admit([it for it in rules if it[0] in types], network) for types in _TYPES)
            for network in networks
        )

    refused: dict[str, list[str]] = {}
    partly_admitted = set()
    for role, database, rules in logins:
        if is_admitted(tuple(map(tuple, rules))):
            partly_admitted.add(role)
        else:
            refused.setdefault(role, []).append(database)
    return [
        f"{role} (to {' and '.join(databases)})" if role in partly_admitted else role
        for role, databases in refused.items()
    ]


def is_stricter(text: str, clients: Sequence[str]) -> bool:
    """Whether a `pg_hba.conf` may refuse some role's password anywhere in the networks `clients`.

    Without a server the roles are not known, so every refusal counts, and only admissions of all.
    """
    rules = []
    for line in text.replace("\\\n", "").splitlines():
        if not re.match(r"\s*(host|include)", line):
            continue
        if (match := _LINE.match(line)) is None:
            return True
        kind, databases, users, address, mask, method, options = match.groups("")
        if "/" in address or mask:
            try:
                network = ip_network(
                    address if "/" in address else f"{address}/{mask}", strict=False
                )
            except ValueError:
                return True
            address, mask = str(network[0]), str(network.netmask)
        method = "cert" if "clientcert=" in options else method
        is_for_all = "all" in databases.split(",") and "all" in users.split(",")
        if is_for_all or (method not in _PASSWORD_SUFFICES and databases != "replication"):
            rules.append((kind, address, mask, method))
    return bool(newly_admitted([("", "", rules)], clients))


def _admit(rules: Sequence[tuple[str, ...]], clients: Network) -> bool:
    """Whether the first matching rule accepts a password, for every address of `clients`."""
    for position, (_, address, mask, method) in enumerate(rules):
        admits = method in _PASSWORD_SUFFICES
        if mask:
            network = ip_network((address, int(ip_address(mask)).bit_count()), strict=False)
            if not network.overlaps(clients):
                continue
            if admits and network.prefixlen > clients.prefixlen:
                return all(_admit(rules[position:], half) for half in clients.subnets())
            return admits
        # What a name stands for is not known, so it only counts against the clients.
        is_own = clients.is_loopback and address in ("localhost", "samehost", "samenet")
        if address == "all" or is_own or not admits:
            return admits
    return False
