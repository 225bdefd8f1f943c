"""A blocking client for a node's HTTP API that returns typed responses and raises its errors."""

import http.client
import ssl
import urllib.parse
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from urllib.error import URLError

import msgspec

from primacy.cluster.control.answers import Problem
from primacy.config import ConfigRejected, token_in, token_problems
from primacy.errors import Conflict, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.net.tunnels import routed_url

READ_WITHIN_S = 15.0
"""Longer than an agent waits for a store majority before it responds without one."""

ANSWER_BYTES_MAX = 16 << 20
"""No valid response is larger."""

_CHECK_PORT = "Check that the port is a node's api_port."


@dataclass(frozen=True, slots=True)
class ApiClient:
    url: str
    token: str | None = field(default=None, repr=False)
    context: ssl.SSLContext | None = None

    @classmethod
    def at(cls, url: str, token_file: Path | None, ca_file: Path | None = None) -> ApiClient:
        """Create a client. Raises `Rejected` for an invalid URL or token file."""
        parts = urllib.parse.urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or "@" in url:
            raise Rejected(
                "--api is not an HTTP URL, or contains a login",
                hint="Use a URL such as http://10.0.0.1:7104.",
            )
        token = None if token_file is None else read_token(token_file)
        context = None if ca_file is None else ssl.create_default_context(cafile=ca_file)
        return cls(url.rstrip("/"), token, context)

    def get[T](self, path: str, query: Mapping[str, str], kind: type[T]) -> T:
        target = f"{path}?{urllib.parse.urlencode(query)}" if query else path
        return self._answer(self._request(target), kind, READ_WITHIN_S)

    def post[T](self, path: str, body: Mapping[str, object], kind: type[T], within_s: float) -> T:
        request = self._request(path)
        request.data = msgspec.json.encode(body)
        request.add_header("Content-Type", "application/json")
        return self._answer(request, kind, within_s)

    def _request(self, path: str) -> urllib.request.Request:
        request = urllib.request.Request(routed_url(self.url) + path)
        if self.token is not None:
            request.add_header("Authorization", f"Bearer {self.token}")
        return request

    def _answer[T](self, request: urllib.request.Request, kind: type[T], within_s: float) -> T:
        is_change = request.data is not None
        # The usual opener would also give the token to a web proxy and to a redirect's target.
        opener = urllib.request.OpenerDirector()
        opener.add_handler(urllib.request.HTTPHandler())
        if request.type == "https":
            opener.add_handler(urllib.request.HTTPSHandler(context=self.context))
        try:
            with opener.open(request, timeout=within_s) as response:
                raw: bytes = response.read(ANSWER_BYTES_MAX)
                status = response.status
        except (URLError, OSError, http.client.HTTPException) as error:
            raise _transport_error(self.url, error, is_change=is_change) from None
        # With `ACCEPTED`, the agent does not know the outcome.
        if status == HTTPStatus.ACCEPTED or status not in range(200, 300):
            raise _refusal(status, raw, self.url, is_change=is_change)
        try:
            return msgspec.json.decode(raw, type=kind)
        except (msgspec.DecodeError, msgspec.ValidationError) as error:
            raise Rejected(
                f"the response from {self.url} is not a valid {kind.__name__}: {error}",
                hint="Check that the URL is the API of a node running this version.",
            ) from None


def read_token(path: Path) -> str:
    """Read a token file. Raises `ConfigRejected` if it is invalid or others can read it."""
    problems = list(token_problems(path, "--token-file"))
    if problems:
        raise ConfigRejected("the command line", tuple(problems))
    return token_in(path)


def _refusal(status: int, raw: bytes, url: str, *, is_change: bool) -> PrimacyError:
    """Convert an error response to the matching exception, keeping the agent's message."""
    try:
        problem = msgspec.json.decode(raw, type=Problem)
    except msgspec.DecodeError, msgspec.ValidationError:
        problem = Problem(error=f"{url} answered {status}", hint="Check the --api URL.")
        if status in range(300, 400):
            return Rejected(f"{problem.error}, and redirects are not followed", hint=problem.hint)
        if is_change and status not in range(400, 500):
            return OutcomeUnknown(problem.error, hint="See `primacy history`.")
    if status == HTTPStatus.ACCEPTED:
        return OutcomeUnknown(problem.error, hint=problem.hint)
    if status == HTTPStatus.CONFLICT:
        return Conflict(problem.error, hint=problem.hint)
    if status in range(400, 500):
        return Rejected(problem.error, hint=problem.hint)
    return Unavailable(problem.error, hint=problem.hint)


def _transport_error(url: str, error: Exception, *, is_change: bool) -> PrimacyError:
    """Convert a transport error. A change whose response was lost has an unknown outcome."""
    reason = error.reason if isinstance(error, URLError) else error
    # urllib wraps only the errors of connecting and sending in `URLError`.
    was_sent = not isinstance(error, URLError)
    if isinstance(reason, ssl.SSLCertVerificationError):
        return Rejected(
            f"cannot verify the certificate of {url}: {reason.verify_message}",
            hint="Set SSL_CERT_FILE to the cluster's ca.crt, or pass --config.",
        )
    if isinstance(reason, ssl.SSLError) and not was_sent:
        return Unavailable(
            f"the TLS handshake with {url} failed: {reason.reason or reason}",
            hint=f"{_CHECK_PORT} If the cluster does not use TLS, write http:// instead.",
        )
    if type(reason) is http.client.BadStatusLine:
        return Rejected(f"{url} does not speak HTTP", hint=_CHECK_PORT)
    if isinstance(reason, ConnectionResetError) and url.startswith("http:") and not is_change:
        return Unavailable(
            f"{url} does not answer: it closed the connection",
            hint="If the cluster requires TLS, write https:// instead. Otherwise try another node.",
        )
    if is_change and was_sent:
        return OutcomeUnknown(
            f"the answer of {url} was lost: {reason}", hint="See `primacy history`."
        )
    return Unavailable(
        f"{url} does not answer: {reason}",
        hint="Try another node, or run the command without --api.",
    )
