"""The URL of a sharded database: `primacy+shards://[USER]:SECRET@/ENGINE?store=STORE_URL`.

With a user, SECRET is that user's password on every shard. Without one, it is the key that decrypts
the passwords with which the shards were registered. Further options are passed on to each shard.

In the map, a shard's `url` has no password. That is *sealed*: it is stored beside the URL as a
nonce and its AES-GCM encryption under that key.
"""

import hashlib
import hmac
import os
import re
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote, urlencode

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from primacy.coordination.url import URL_CHARACTERS_MAX, parse_url
from primacy.errors import Rejected
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.model import Shard

SCHEME = "primacy+shards"
_CONNECTION_OPTIONS = frozenset(
    {"timeout_s", "connect_timeout_s", "deadlock_timeout_s", "query_memory_mb", "time_limit_s"}
    | {"reads", "found_rows"}
)
"""These configure a sharded connection, and are not passed on."""
# These options belong to the registered user, and are dropped if the URL names another.
_LOGIN_OPTIONS = ("user", "tls_cert", "tls_key")
_NONCE_BYTES = 12
_QUESTION_MARK_IN_PASSWORD = re.compile(r"[^/]*//[^/?@:]*:[^/?@]*\?.*@")
"""A URL such as `x://user:a?b@host`, whose password would be taken for an option."""
_FILE_OPTION = re.compile("(tls_|ssl_?)(ca|cert|key|rootcert|crl)")
"""The options whose values are paths, such as `tls_ca` and `sslrootcert`."""
_TCP_HOST = r"(\[[\w:.%]+\]|\w[\w.-]*)(:\d*)?"
_TCP_HOSTS = re.compile(f"{_TCP_HOST}(,{_TCP_HOST})*")
_BARE_IPV6 = re.compile(r"(?<![^,])\w*:\w*:[\w:.%]*")
"""The option `host` has such addresses without brackets."""
_LIBPQ_OPTION = re.compile(
    r"host|hostaddr|port|dbname|user|options|(fallback_)?application_name|client_encoding"
    r"|connect_timeout|tcp_user_timeout|keepalives\w*|target_session_attrs|load_balance_hosts"
    r"|channel_binding|require_auth|gssencmode|ssl_m(in|ax)_protocol_version"
    r"|ssl(mode|rootcert|cert|key|crl|crldir|sni|negotiation)"
)
"""The options that a PostgreSQL shard's URL may have.

They exclude `passfile` and `service`, with which libpq would take a login from a file.
"""
_URL = re.compile(r"([\w+]+)://(?:([^:/?]*)(?::([^/?]*))?@)?([^?@\s]*)(?:\?(\S*))?")
"""`SCHEME://[USER[:PASSWORD]@]PLACE[?OPTIONS]`, where the place is the hosts and the path."""


@dataclass(frozen=True, slots=True)
class ShardedUrl:
    engine: str
    store: str = field(repr=False)
    user: str = ""
    secret: str = field(default="", repr=False)
    options: Mapping[str, str] = field(default_factory=dict, repr=False)
    find_authority: Callable[[Shard], str] | None = field(default=None, repr=False, compare=False)
    """Returns a path to use in place of a PostgreSQL shard's CA file, or "" to keep that."""

    @classmethod
    def parse(cls, text: str) -> ShardedUrl:
        """Raises `Rejected`, without repeating the URL."""
        scheme, user, secret, place, options = _split(text)
        engine = place.removeprefix("/")
        if not scheme.startswith(SCHEME) or engine not in DIALECTS or "store" not in options:
            raise Rejected(
                "this is not the URL of a sharded database",
                hint=f"`primacy shard url` prints it: {SCHEME}://:KEY@/ENGINE?store=STORE_URL.",
            )
        store = options.pop("store")
        parse_url(store).require_store()
        return cls(engine, store, user, secret, options)

    def render(self) -> str:
        """The URL with its credentials."""
        options = {"store": self.store, **self.options}
        return _join(SCHEME, self.user, self.secret, f"/{self.engine}", options)

    def shard_url(self, shard: Shard) -> str:
        """The URL, with credentials, that the engine's driver connects to."""
        scheme, user, password, place, options = _split(shard.url)
        self._check_address(shard.name, scheme, place, options)
        if self.user:
            user = self.user
            password = self.secret
            options = {k: v for k, v in options.items() if k not in _LOGIN_OPTIONS}
        elif shard.sealed_password:
            password = self._unseal(shard)
        if self.find_authority and (path := self.find_authority(shard)):
            options["sslrootcert"] = path
        options |= {k: v for k, v in self.options.items() if k not in _CONNECTION_OPTIONS}
        return _join(scheme, user, password, place, options)

    def login(self, shard: Shard) -> tuple[str, str]:
        """The user and password in `shard_url`."""
        return _split(self.shard_url(shard))[1:3]

    def new_shard(self, name: str, url: str, password: str | None = None) -> Shard:
        """Describe the cluster at `url` for the map, with its password encrypted."""
        scheme, user, given, place, options = _split(url)
        password = options.pop("password", given) or password
        self._check_address(name, scheme, place, options)
        for key, path in options.items():  # Agents and applications run in other directories.
            if _FILE_OPTION.fullmatch(key) and Path(path).is_file():
                options[key] = os.path.abspath(path)  # noqa: PTH100 - links stay unresolved.
        public = _join(DIALECTS[self.engine].url_schemes[0], user, "", place, options)
        sealed = b""
        if password:
            # The URL is authenticated too, so the password cannot be used with another address.
            nonce = secrets.token_bytes(_NONCE_BYTES)
            sealed = nonce + self._cipher().encrypt(nonce, password.encode(), public.encode())
        return Shard(name=name, url=public, sealed_password=sealed)

    def _check_address(self, name: str, scheme: str, place: str, options: dict[str, str]) -> None:
        """Refuse another engine's URL, and a PostgreSQL URL that could borrow the agent's login.

        Applications can write the map, and an agent's own socket would trust the agent.
        """
        if scheme not in (allowed := DIALECTS[self.engine].url_schemes):
            raise Rejected(
                f"a {scheme}:// URL cannot be a shard of this {self.engine} database",
                hint=f"All shards run the same engine. Give a {allowed[0]}:// URL.",
            )
        if self.engine != "postgresql":
            return
        hosts = place.partition("/")[0]
        if "host" in options:
            # The option overrides the URL's hosts. Put its IPv6 addresses in brackets to check it.
            hosts = _BARE_IPV6.sub(r"[\g<0>]", options["host"])
        if not _TCP_HOSTS.fullmatch(hosts):
            raise Rejected(
                f"the URL of shard {name} does not name TCP hosts",
                hint="Give the addresses of its routers, not a Unix socket.",
            )
        if refused := [key for key in options if not _LIBPQ_OPTION.fullmatch(key)]:
            raise Rejected(
                f"the URL of shard {name} cannot have the option {refused[0][:40]!r}",
                hint="Register the shard without it, and with its password.",
            )

    def _unseal(self, shard: Shard) -> str:
        nonce = shard.sealed_password[:_NONCE_BYTES]
        sealed = shard.sealed_password[_NONCE_BYTES:]
        try:
            return self._cipher().decrypt(nonce, sealed, shard.url.encode()).decode()
        except InvalidTag:
            raise Rejected(
                f"the key in the URL does not decrypt the password of shard {shard.name}",
                hint="Use the URL that `primacy shard url` prints, or give USER:PASSWORD.",
            ) from None

    def _cipher(self) -> AESGCM:
        return AESGCM(hashlib.sha256(self.secret.encode()).digest())


def map_key(cluster_secret: bytes) -> str:
    """Derive the URL's key from the secret of the cluster whose store holds the map."""
    return hmac.new(cluster_secret, b"shard-map", "sha256").hexdigest()[:32]


def _split(url: str) -> tuple[str, str, str, str, dict[str, str]]:
    """Return the scheme, the user, the password, the hosts with the path, and the options."""
    found = _URL.fullmatch(url.strip()) if len(url) <= URL_CHARACTERS_MAX else None
    if found is None or _QUESTION_MARK_IN_PASSWORD.match(url):
        raise Rejected("the URL is malformed", hint="Percent-encode special characters.")
    scheme, user, password, place, query = found.groups("")
    return scheme, unquote(user), unquote(password), place, dict(parse_qsl(query))


def _join(scheme: str, user: str, password: str, place: str, options: Mapping[str, str]) -> str:
    login = quote(user, safe="") + (f":{quote(password, safe='')}" if password else "")
    query = urlencode(options, safe=":/,=" if scheme == SCHEME else ":/,", quote_via=quote)
    return f"{scheme}://{login}{'@' if login else ''}{place}{'?' if query else ''}{query}"
