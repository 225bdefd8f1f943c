"""The `[postgresql]` section of the configuration."""

import ipaddress
import re
from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import AfterValidator, Field
from pydantic_core import PydanticCustomError

from primacy.config.base import Section
from primacy.config.problems import Problem
from primacy.engines.postgresql.hba import Rule, parse_rules
from primacy.engines.postgresql.parameters import RESERVED, STANDBY_MINIMUMS

_METHODS = ("scram-sha-256", "md5", "password", "cert", "ldap", "radius", "gss", "pam", "reject")

Settings = dict[str, str | int | float | bool]


def _invalid(reason: str) -> PydanticCustomError:
    return PydanticCustomError("postgresql", "{reason}", {"reason": reason})


def _check_rule(text: str) -> str:
    rule = text.replace("\t", " ").strip()
    parsed = Rule.parse(rule)
    if parsed is None or not rule.isprintable() or rule.endswith("\\"):
        raise _invalid("must be one line: host DATABASE USER ADDRESS[/BITS] METHOD [NAME=VALUE...]")
    if parsed.method in ("trust", "ident"):
        raise _invalid(
            f"{parsed.method} is not allowed, because every client of the router has the router's"
            " address. Use scram-sha-256"
        )
    if parsed.method not in _METHODS:
        raise _invalid(f"the method must be one of {', '.join(_METHODS)}")
    # Unless it is a host name or a keyword, the address must be a network with a prefix length.
    if re.search(r"[:/]|^[\d.]+$", address := parsed.address):
        try:
            ipaddress.ip_network(address if re.search(r"/\d+$", address) else "", strict=False)
        except ValueError:
            raise _invalid("the address must be in CIDR notation, such as 10.0.0.0/24") from None
    return rule


def _check_settings(given: Settings) -> Settings:
    settings = {name.lower(): value for name, value in given.items()}
    problems = []
    for name, value in settings.items():
        if not re.fullmatch(r"[a-z_]\w*(\.\w+)?", name, re.ASCII):
            problems.append(f"{name!r} is not a parameter name")
        elif RESERVED.fullmatch(name):
            problems.append(f"{name} is managed by primacy and cannot be set")
        # primacy compares these with the primary's values, below which a standby cannot start.
        elif name in STANDBY_MINIMUMS and not str(value).isdecimal():
            problems.append(f"{name} must be a whole number")
        elif name == "wal_level" and value not in ("replica", "logical"):
            problems.append("wal_level must be 'replica' or 'logical'")
    if problems:
        raise _invalid("; ".join(problems))
    return settings


class Postgresql(Section):
    """Settings of the PostgreSQL engine."""

    bin_dir: str = ""
    """The directory of `postgres`, `initdb` and the other programs. By default, a Debian or RPM
    package of the data's version is used, or else the programs on PATH, or the newest package."""
    user: str = "postgres"
    """The operating system user of the server when primacy runs as root."""
    superuser: Annotated[str, Field(pattern=r"^[A-Za-z_][A-Za-z0-9_-]{0,62}$")] = "postgres"
    """The database superuser, which logs in over the node's private Unix socket."""
    initdb_options: Annotated[list[str], Field(max_length=32)] = []
    """More arguments for `initdb`, such as `--locale=en_US.UTF-8`. `--waldir` is refused."""
    clone_mb_s: Annotated[int, Field(ge=0, le=1024)] = 200
    """The rate limit of `pg_basebackup` in megabytes per second. 0 means no limit."""
    failover_slots: Literal["requested", "all"] = "all"
    """Which logical slots are synchronised to the replicas on version 17 and later: those whose
    consumers ask for it, or all."""
    hba: Annotated[
        list[Annotated[str, Field(max_length=2000), AfterValidator(_check_rule)]],
        Field(max_length=1000),
    ] = ["host all all all scram-sha-256"]
    """The `pg_hba.conf` rules for clients. Connections through a router have the address of the
    database's own host, so `trust` and `ident` are not allowed, and a rule that would mistake them
    for local ones needs `router.allow`. The superuser is admitted only by a rule that names it."""
    settings: Annotated[Settings, Field(max_length=1000), AfterValidator(_check_settings)] = {}
    """Server parameters. `primacy config apply` reloads or restarts the servers as needed."""

    def address_rules(self) -> list[Rule]:
        """The rules that apply only to some addresses."""
        everywhere = ("all", "0.0.0.0/0", "::/0", "::0/0")
        return [each for each in parse_rules(self.hba) if each.address not in everywhere]

    def session_mode_problems(self) -> Iterator[Problem]:
        """Find the login methods that depend on the client's own connection to the server."""
        for rule in parse_rules(self.hba):
            is_bound = rule.method in ("cert", "gss") or rule.kind == "hostgssenc"
            if rule.method != "reject" and (is_bound or " clientcert=" in rule.options):
                yield Problem(
                    "postgresql.hba",
                    repr(rule.without_options),
                    "a router in session mode cannot pass on a client's certificate or Kerberos"
                    ' ticket. Use scram-sha-256 without clientcert, or set router.mode = "tcp"',
                )
