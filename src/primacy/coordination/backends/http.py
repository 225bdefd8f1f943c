"""The HTTP client of the etcd, Consul, Kubernetes and Cloud Storage backends.

After a failure it moves to the next host. A request that may have arrived is sent again only if
the caller has marked it as repeatable, or it is a GET.
"""

import socket
import urllib.parse
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import aiohttp
import msgspec
from aiohttp.abc import AbstractResolver, ResolveResult

from primacy.coordination.lock_backend import Busy
from primacy.coordination.url import StoreUrl
from primacy.errors import MAY_STILL_APPLY, NOT_TRUSTED, OutcomeUnknown, Rejected, Unavailable
from primacy.net.threads import resolve, wait_for_first

CONNECT_S = 2.0
REPLY_S = 5.0
FAILOVER_REPLY_S = 2.0
"""The time limit for a reply when there are other hosts to try."""
REPLY_BYTES_MAX = 64 << 20
UNREACHABLE_HINT = "Check the URL and that the service is running."


@dataclass(frozen=True, slots=True)
class Reply:
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def summary(self) -> str:
        return f"HTTP {self.status}: {' '.join(self.body[:400].decode(errors='replace').split())}"

    def json(self) -> Any:
        try:
            return msgspec.json.decode(self.body)
        except msgspec.DecodeError as error:
            raise Rejected("the store's reply is not JSON", hint=UNREACHABLE_HINT) from error


class Http:
    """Sends requests to one service."""

    def __init__(self, url: StoreUrl, bases: list[str], session: aiohttp.ClientSession) -> None:
        self.url = url
        self.session = session
        self.base = bases[0]
        """The scheme, host and port to which requests are currently sent."""
        self.proxy: str | None = None
        # Returns the Authorization header, or an empty string. A backend may replace it.
        self.authorization: Callable[[], Awaitable[str]] = self._bearer_token
        self._bases = bases
        self._reply_s = REPLY_S if len(bases) == 1 else FAILOVER_REPLY_S

    def use_proxy_of_environment(self) -> None:
        """Follow HTTPS_PROXY and NO_PROXY, as the SDKs of the clouds do."""
        scheme, _, rest = self.base.partition("://")
        proxy = urllib.request.getproxies().get(scheme)
        if proxy and not urllib.request.proxy_bypass(rest.partition("/")[0]):
            self.proxy = proxy if "://" in proxy else f"http://{proxy}"

    async def _bearer_token(self) -> str:
        token = self.url.secret("token")
        return token and f"Bearer {token}"

    async def headers(self) -> dict[str, str]:
        value = await self.authorization()
        if not value.isprintable():
            raise Rejected("the token contains control characters", hint="It must be one line.")
        return {"Authorization": value} if value else {}

    def other_hosts(self) -> list[Http]:
        """Return a client without a login for each host besides the current one."""
        return [Http(self.url, [each], self.session) for each in self._bases if each != self.base]

    def move_on(self, failed: str) -> None:
        """Change to the next host, unless another request has already left the one that failed."""
        if self.base == failed:
            self.base = self._bases[(self._bases.index(failed) + 1) % len(self._bases)]

    async def request(
        self,
        method: str,
        path: str,
        *,
        accept: Collection[int] = (),
        is_repeatable: bool = False,
        wait_s: float = 0.0,
        **arguments: Any,
    ) -> Reply:
        """Return a successful reply or one with a status in `accept`; otherwise raise.

        Each host is tried at most once. `wait_s` is added to the time limit, for a request that the
        service holds on purpose. `arguments` are passed to aiohttp.
        """
        timeout = aiohttp.ClientTimeout(total=self._reply_s + wait_s, sock_connect=CONNECT_S)
        arguments |= {"headers": await self.headers(), "timeout": timeout, "allow_redirects": False}
        arguments["proxy"] = self.proxy
        if not self.url.servers:  # The others were looked up when the store was opened.
            await wait_for_first([urllib.parse.urlsplit(self.proxy or self.base).hostname or ""])
        # The error to raise if all hosts fail. It becomes `Busy` once one has answered at all.
        problem, kind = "", Unavailable
        for _ in self._bases:
            base, may_have_arrived = self.base, True
            try:
                reply = await self._send(method, base + path, arguments)
                if reply.status < 300 or reply.status in accept:
                    return reply
                if reply.status < 500 and reply.status not in (408, 429):
                    raise self.refusal(reply)
                problem, kind = reply.summary, Busy
            except aiohttp.ClientConnectorCertificateError as error:
                raise Rejected(
                    f"the certificate of {base} {NOT_TRUSTED}: {error.certificate_error}",
                    hint="Set tls_ca, and use a host name that is in the certificate.",
                ) from error
            except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
                problem = str(error)
                may_have_arrived = False
            except (aiohttp.ClientError, OSError) as error:
                problem = str(error) or "timed out"
            self.move_on(base)
            if may_have_arrived and not is_repeatable and method != "GET":
                raise OutcomeUnknown(
                    f"{self.url} did not confirm a write: {problem}",
                    hint=MAY_STILL_APPLY,
                )
        raise kind(f"{self.url} is unavailable: {problem}", hint=UNREACHABLE_HINT)

    async def _send(self, method: str, target: str, arguments: dict[str, Any]) -> Reply:
        body = bytearray()
        async with self.session.request(method, target, **arguments) as response:
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > REPLY_BYTES_MAX:
                    raise Rejected("the store's reply exceeds 64 MiB", hint="Use a longer prefix.")
        return Reply(response.status, response.headers, bytes(body))

    def refusal(self, reply: Reply) -> Rejected:
        return Rejected(
            f"{self.url} refused the request with {reply.summary}",
            hint="Check the URL, the credentials and their permissions.",
        )


class _Resolver(AbstractResolver):
    """Looks names up without the event loop's executor."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        addresses = [
            (ip, socket.AF_INET6 if ":" in ip else socket.AF_INET) for ip in await resolve(host)
        ]
        return [
            ResolveResult(hostname=host, host=ip, port=port, family=ip_family, proto=0, flags=0)
            for ip, ip_family in addresses
            if family in (ip_family, socket.AF_UNSPEC)
        ]

    async def close(self) -> None:
        """There is nothing to release."""


@asynccontextmanager
async def open_http(url: StoreUrl, endpoint: str = "") -> AsyncIterator[Http]:
    """Connect to `endpoint`, or to the hosts of the URL."""
    scheme = "https" if url.uses_tls else "http"
    bases = [endpoint.rstrip("/")] if endpoint else [f"{scheme}://{each}" for each in url.hosts]
    connector = aiohttp.TCPConnector(
        ssl=url.ssl_context() if url.uses_tls else True, limit=0, resolver=_Resolver()
    )
    async with aiohttp.ClientSession(connector=connector) as session:
        yield Http(url, bases, session)
