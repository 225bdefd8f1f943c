"""Parses a connection URL and its options.

Errors do not quote the URL or its hosts, which in a malformed URL may be parts of a password.
"""

import re
from dataclasses import dataclass, field
from enum import Enum
from urllib.parse import parse_qsl, unquote

from primacy.driver.exceptions import InterfaceError
from primacy.model import Address
from primacy.net.tls import Tls

SCHEME = "primacy"
DEFAULT_PORT = 3307
"""The router port that forwards to the primary."""
TIMEOUT_S = 30.0
HOSTS_MAX = 32

URL_HINT = (
    "Write primacy://USER:PASSWORD@HOST1,HOST2:PORT/DATABASE?option=value, and percent-encode"
    " special characters in the password."
)
_AT_IN_OPTION_NAME = re.compile(r"(?:^|&)[^=&]*@")
"""An `@` in an option's name, which shows that the `?` before it was part of a password."""


class Wanted(Enum):
    """The kind of server to connect to."""

    PRIMARY = "primary"
    REPLICA = "replica"
    """A replica if one responds, and otherwise the primary. For reads only."""
    ANY = "any"
    """The first server that responds. It is read-only unless it is the primary."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    hosts: tuple[Address, ...]
    database: str = ""
    user: str = ""
    password: str = field(default="", repr=False)
    wanted: Wanted = Wanted.PRIMARY
    connect_timeout_s: float = 10.0
    """The time limit for finding a suitable server. It should be longer than a failover."""
    timeout_s: float = TIMEOUT_S
    """The time limit for each call, including retries."""
    is_patient: bool = False
    """`timeout_s` was not chosen, so it starts again whenever the server reports progress."""
    fresh_ms: int | None = None
    """How far a replica may lag behind the primary when it serves a read."""
    direct: bool = True
    """Whether a busy connection may bypass the routers."""
    foreign_keys: bool | None = None
    """Starts the connection as if it had run `PRAGMA foreign_keys` with this value."""
    local: str = ""
    """The state directory of a node on this host, whose database file serves short reads."""
    tls_ca: str = ""
    """The CA certificate file. Setting it makes TLS mandatory."""
    tls_cert: str = ""
    """An administrator's certificate, to log in without a user and password."""
    tls_key: str = ""
    tls_server_name: str = ""
    """A host name for which the server's certificate must also be valid."""

    @property
    def tls(self) -> Tls | None:
        if not self.tls_ca:
            return None
        return Tls(self.tls_ca, self.tls_cert, self.tls_key, server_name=self.tls_server_name)

    def __str__(self) -> str:
        """The URL without the password and options."""
        user_prefix = f"{self.user}@" if self.user else ""
        return f"{SCHEME}://{user_prefix}{','.join(map(str, self.hosts))}/{self.database}"


def target_of(url: str, **options: object) -> Target:
    """Parse a URL, whose options `options` override. Raises `InterfaceError` if invalid."""
    # `urlsplit` does not support host lists, and newer versions reject [::1] in one.
    # The groups are the login with the hosts, the path, and the options.
    url_parts = re.fullmatch(
        rf"(?:sqlite\+)?{SCHEME}://([^/?#]+)([^?#@]*)(?:\?([^#]*))?(?:#[^@]*)?", url
    )
    if url_parts is None or _AT_IN_OPTION_NAME.search(url_parts[3] or ""):
        raise _bad(f"this is not a valid {SCHEME}:// URL")
    authority, path, query = url_parts.groups("")
    login, _, host_list = authority.rpartition("@")
    user, _, password = login.partition(":")
    settings: dict[str, object] = {
        "database": unquote(path.lstrip("/")),
        "user": unquote(user),
        "password": unquote(password),
        "hosts": tuple(_address(each) for each in host_list.split(",") if each),
    }
    # For libraries that accept only one host, the others can be in the option `hosts`. An
    # application may have appended its own options to such a URL with a second `?`.
    query = re.sub(r"^(hosts=[^&?]*)\?", r"\1&", query)
    for key, text in parse_qsl(query, keep_blank_values=True):
        settings[key] = text
    # The URL's option `target` is the field `wanted`, which as an argument takes precedence.
    if "wanted" in options:
        settings.pop("target", None)
    settings.update(options)
    # The option `hosts` has replaced the parsed list, to which it is meant to add.
    if isinstance(more := settings["hosts"], str):
        settings["hosts"] = tuple(
            _address(each) for each in f"{host_list},{more}".split(",") if each
        )
    for name in ("timeout", "uri", "cached_statements", "check_same_thread"):
        settings.pop(name, None)  # Arguments of `sqlite3.connect` that concern only local files.
    return _checked(settings)


def _checked(options: dict[str, object]) -> Target:
    option_names = set(Target.__dataclass_fields__) - {"is_patient"} | {"target"}
    unknown = sorted(set(options) - option_names)
    if unknown:
        raise _bad(
            f"unknown options: {', '.join(unknown)}",
            f"The options are {', '.join(sorted(option_names - {'wanted'}))}.",
        )
    if "target" in options:
        options["wanted"] = options.pop("target")
    hosts = options["hosts"]
    if not isinstance(hosts, tuple) or not 1 <= len(hosts) <= HOSTS_MAX:
        raise _bad(f"between 1 and {HOSTS_MAX} hosts must be named")
    wanted = options.get("wanted", Wanted.PRIMARY)
    try:
        chosen = Wanted(wanted)
    except ValueError as error:
        names = ", ".join(each.value for each in Wanted)
        raise _bad(f"target = {wanted!r}", f"Use one of {names}.") from error
    fresh_ms = options.get("fresh_ms")
    tls = {key: str(options.get(key) or "") for key in option_names if key.startswith("tls_")}
    if not tls["tls_ca"] and any(options.get(key) is not None for key in tls):
        raise _bad("TLS needs the option tls_ca", "Set it to the path of the cluster's ca.crt.")
    return Target(
        hosts=hosts,
        database=str(options["database"]),
        user=str(options["user"]),
        password=str(options["password"]),
        wanted=chosen,
        direct=_switch(options, "direct"),
        foreign_keys=_switch(options, "foreign_keys") if "foreign_keys" in options else None,
        local=str(options.get("local") or ""),
        tls_ca=tls["tls_ca"],
        tls_cert=tls["tls_cert"],
        tls_key=tls["tls_key"],
        tls_server_name=tls["tls_server_name"],
        connect_timeout_s=_seconds(options, "connect_timeout_s", 10.0),
        timeout_s=_seconds(options, "timeout_s", TIMEOUT_S),
        is_patient="timeout_s" not in options,
        fresh_ms=None if fresh_ms is None else _milliseconds(fresh_ms),
    )


def _seconds(options: dict[str, object], key: str, default: float) -> float:
    try:
        seconds = float(str(options.get(key, default)))
    except ValueError:
        seconds = -1.0
    if not 0 < seconds <= 86_400:
        raise _bad(
            f"{key} = {options.get(key)!r}", "Use a number of seconds above 0 and at most 86400."
        )
    return seconds


def _switch(options: dict[str, object], key: str) -> bool:
    word = str(options.get(key, True)).lower()
    if word not in ("true", "on", "1", "false", "off", "0"):
        raise _bad(f"{key} = {options[key]!r}", "Use true or false.")
    return word in ("true", "on", "1")


def _milliseconds(value: object) -> int:
    try:
        milliseconds = int(str(value))
    except ValueError:
        milliseconds = -1
    if milliseconds < 0:
        raise _bad(f"fresh_ms = {value!r}", "Use a number of milliseconds, 0 or more.")
    return milliseconds


def _address(text: str) -> Address:
    if text.startswith("["):
        host, end, port = text[1:].partition("]")
        # Without the closing bracket, the invalid port "?" makes the check below fail.
        port = port.removeprefix(":") if end else "?"
    # An IPv6 address without brackets can have no port.
    elif text.count(":") > 1:
        host, port = text, ""
    else:
        host, _, port = text.partition(":")
    if not host or not (port.isdecimal() or not port) or not 0 < int(port or 1) < 65536:
        raise _bad("an address in the URL is not HOST or HOST:PORT")
    return Address(host, int(port or DEFAULT_PORT))


def address_of(text: str) -> Address | None:
    """Parse the primary's address as reported by a server. Returns None if it is malformed."""
    try:
        return _address(text)
    except InterfaceError:
        return None


def _bad(what: str, hint: str = URL_HINT) -> InterfaceError:
    return InterfaceError(what, hint=hint)
