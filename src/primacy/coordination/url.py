"""Parses store URLs: `SCHEME://[USER:PASSWORD@]HOST[:PORT][,HOST...][/PATH][?OPTION=VALUE]`.

Parsing opens no file and no connection. Messages never include a password or an option's value.
"""

import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote

from primacy.errors import Rejected
from primacy.model import Address

EMBEDDED = "primacy-store"
"""The scheme of the store that primacy's own nodes run."""
URL_CHARACTERS_MAX = 8192
HOSTS_MAX = 32
SECRET_BYTES_MAX = 65_536
ACCEPT = "accept_lost_leases"
"""The option that allows an etcd or Redis server which can end a lease while it is in use."""
ACCEPT_HINT = f"To accept two holders of a lock instead, add {ACCEPT}=true to the URL's options."


class Scheme(NamedTuple):
    """What is known about a backend without importing its client library."""

    port: int
    options: tuple[str, ...]
    cluster_lease_s: float | None = None
    """The default lease of a database cluster. None if the backend offers only locks."""


_FILES = ("tls_ca", "tls_cert", "tls_key")
_TLS = ("tls", *_FILES)

SCHEMES: Mapping[str, Scheme] = {
    EMBEDDED: Scheme(7102, _FILES, 3.0),
    "etcd": Scheme(2379, (*_TLS, "password_file", ACCEPT), 5.0),
    "zookeeper": Scheme(2181, (*_TLS, "password_file"), 6.0),
    "consul": Scheme(8500, (*_TLS, "token", "token_file", "lock_delay_s"), 10.0),
    "kubernetes": Scheme(443, (*_TLS, "token", "token_file"), 10.0),
    "redis": Scheme(6379, (*_TLS, "password_file", "expire_counters", ACCEPT)),
    "dynamodb": Scheme(443, ("tls_ca", "endpoint", "region", "password_file")),
    "azure": Scheme(443, ("tls_ca", "endpoint", "password_file")),
    "gs": Scheme(443, ("tls_ca", "endpoint", "token", "token_file")),
}

_URL = re.compile(r"([a-z-]+)://([^/?#\s]*)(/[^?#@\s]*)?(?:\?([^#\s]*))?")
"""Captures the scheme, the login with the hosts, the path and the query."""
_HOST = re.compile(
    r"(?:([a-z0-9-]+)=)?(?:\[([0-9a-fA-F:.]+)\]|([A-Za-z0-9_.-]{1,255}))(?::([0-9]{1,5}))?"
)
"""One host, such as `10.0.0.1`, `[::1]:2379` or `a=db1:7102`.

The groups are the member's name, an IPv6 address, any other host, and the port.
"""
_FORM = "Write SCHEME://HOST:PORT,HOST:PORT/PATH, with special characters percent-encoded."


@dataclass(frozen=True, slots=True)
class StoreUrl:
    """A parsed store URL. `str()` leaves out the credentials and options."""

    scheme: str
    members: Mapping[str, Address]
    """The hosts by name. A host that is not written as NAME=HOST is named by its address."""
    path: str
    """Without a leading or trailing slash."""
    user: str
    options: Mapping[str, str] = field(repr=False)

    def __str__(self) -> str:
        return f"{self.scheme}://{','.join(map(str, self.hosts))}/{self.path}".rstrip("/")

    @property
    def hosts(self) -> list[Address]:
        return list(self.members.values())

    @property
    def servers(self) -> list[Address]:
        """The hosts, unless the URL names an account, a table or a bucket in their place."""
        return [] if self.scheme in ("azure", "dynamodb", "gs") else self.hosts

    @property
    def prefix(self) -> str:
        """The path as a key prefix."""
        return f"{self.path}/" if self.path else ""

    @property
    def uses_tls(self) -> bool:
        if "tls" in self.options:
            return self.options["tls"] == "true"
        return self.scheme == "kubernetes" or any(each in self.options for each in _FILES)

    @property
    def accepts_lost_leases(self) -> bool:
        return self.options.get(ACCEPT) == "true"

    def accepting_lost_leases(self) -> StoreUrl:
        return replace(self, options={**self.options, ACCEPT: "true"})

    def require_store(self) -> float:
        """Return the default lease of a cluster, or raise `Rejected` for a lock-only backend."""
        if (lease_s := SCHEMES[self.scheme].cluster_lease_s) is None:
            able = ", ".join(name for name, each in SCHEMES.items() if each.cluster_lease_s)
            raise Rejected(
                f"{self.scheme}:// offers locks and elections, but no transactions or watches",
                hint=f"Keys, `primacy cron`, recipes and database clusters need one of: {able}.",
            )
        return lease_s

    def secret(self, name: str) -> str:
        """Return the "password" or "token". Its file is read each time, so it can be rotated."""
        path = self.options.get(f"{name}_file")
        if path is None:
            return self.options.get(name, "")
        try:
            with Path(path).open(encoding="utf-8-sig") as file:
                return file.read(SECRET_BYTES_MAX).strip()
        except (OSError, ValueError) as error:
            raise Rejected(
                f"cannot read {name}_file: {error}", hint="It must be a readable text file."
            ) from error

    def ssl_context(self) -> ssl.SSLContext:
        """Return a context that verifies the server's certificate and host name."""
        ca, cert, key = map(self.options.get, _FILES)
        try:
            context = ssl.create_default_context(cafile=ca)
            if cert:
                context.load_cert_chain(cert, key, password="")
        except (OSError, ValueError) as error:
            raise Rejected(
                f"cannot load the TLS files of {self}: {error}",
                hint="tls_ca, tls_cert and tls_key must be readable PEM files.",
            ) from error
        return context


def parse_url(text: str) -> StoreUrl:
    """Parse a store URL, or raise `Rejected`."""
    if len(text) > URL_CHARACTERS_MAX:
        raise Rejected(f"the store URL has over {URL_CHARACTERS_MAX} characters", hint=_FORM)
    found = _URL.fullmatch(text)
    if found is None or not text.isprintable():
        raise Rejected("the store URL is malformed", hint=_FORM)
    name, authority, path, query = found.groups("")
    if (plain := name.removesuffix("s")) in SCHEMES and name not in SCHEMES:
        raise Rejected(f"{name}:// is not a store URL", hint=f"Write {plain}://HOST?tls=true.")
    if name not in SCHEMES:
        raise Rejected(
            f"{name}:// is not a store URL",
            hint=f"Use the store_url of `primacy up --json`, or one of: {', '.join(SCHEMES)}.",
        )
    login, _, hosts = authority.rpartition("@")
    user, _, password = login.partition(":")
    members = _members(name, hosts)
    options = _options(name, query)
    # The backends that take a login are those that have this option.
    if login and "password_file" not in SCHEMES[name].options:
        raise Rejected(f"{name}:// takes no user or password", hint=_options_hint(name))
    if password:
        options["password"] = unquote(password)
    path = unquote(path).strip("/")
    if path and (not path.isprintable() or {"", ".", ".."} & set(path.split("/"))):
        raise Rejected("the path of the store URL is malformed", hint=_FORM)
    if name == "kubernetes" and not path:
        raise Rejected("the URL has no namespace", hint="Write kubernetes://HOST:PORT/NAMESPACE.")
    return StoreUrl(name, members, path, unquote(user), options)


def below(url: str, name: str) -> str:
    """Return the URL with `name` added to its path."""
    base, mark, query = url.partition("?")
    return f"{base.rstrip('/')}/{name}{mark}{query}"


def is_same_store(one: str, other: str) -> bool:
    """Whether two URLs differ in nothing but the option `ACCEPT`."""
    parts = [
        [each for each in re.split("[?&]", url) if not each.startswith(f"{ACCEPT}=")]
        for url in (one, other)
    ]
    return parts[0] == parts[1]


def _members(scheme: str, text: str) -> dict[str, Address]:
    members: dict[str, Address] = {}
    if not text and scheme == "kubernetes":
        return members  # The API server of the pod's own cluster.
    for each in text.split(","):
        found = _HOST.fullmatch(each)
        if found is None or not 0 < (port := int(found[4] or SCHEMES[scheme].port)) < 65_536:
            raise Rejected("the store URL has an invalid host or port", hint=_FORM)
        address = Address(found[2] or found[3], port)
        members[found[1] or str(address)] = address
    # A backend that offers only locks takes a single host.
    most = HOSTS_MAX if SCHEMES[scheme].cluster_lease_s else 1
    if len(members) > most:
        raise Rejected(f"the {scheme}:// URL has too many hosts", hint=f"The limit is {most}.")
    return members


def _options(scheme: str, query: str) -> dict[str, str]:
    options: dict[str, str] = {}
    # A plus sign stands for itself here, and not for a space.
    for key, value in parse_qsl(query.replace("+", "%2B"), keep_blank_values=True):
        if "@" in key:  # The rest of a password that contains a question mark.
            raise Rejected("the store URL is malformed", hint=_FORM)
        if key not in SCHEMES[scheme].options or key in options or not value:
            raise Rejected(
                f"the option {key[:40]!r} of the store URL is unknown, repeated or empty",
                hint=_options_hint(scheme),
            )
        options[key] = value
    # With a TLS file, `tls=false` would contradict it.
    allowed = ("true",) if options.keys() & _FILES else ("true", "false")
    if options.get("tls", "true") not in allowed:
        raise Rejected("the option tls is invalid here", hint=f"Use {' or '.join(allowed)}.")
    for key in ("expire_counters", ACCEPT):
        if options.get(key, "true") not in ("true", "false"):
            raise Rejected(f"{key} is invalid", hint="Use true or false.")
    if options.get("lock_delay_s", "0") not in map(str, range(61)):
        raise Rejected("lock_delay_s is invalid", hint="Use a whole number from 0 to 60.")
    if "endpoint" in options and not re.fullmatch(r"https?://[^\s@?#]+", options["endpoint"]):
        raise Rejected("the endpoint is invalid", hint="Write endpoint=https://HOST:PORT.")
    if scheme == EMBEDDED and options and "tls_ca" not in options:
        raise Rejected("TLS needs the option tls_ca", hint="Set it to the cluster's ca.crt.")
    return options


def _options_hint(scheme: str) -> str:
    return f"The options of {scheme}:// are {', '.join(SCHEMES[scheme].options)}."
