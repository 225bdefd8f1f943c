"""Decide whether an HTTP request is authorized, from its token, Host header and Unix user."""

import hmac
import ipaddress
import urllib.parse
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus

import msgspec

from primacy.net.unix_users import UNIX_USERS_HINT
from primacy.security.tokens import Tokens

BEARER = "bearer "

Refusal = tuple[HTTPStatus, str, str]
"""The HTTP status, the error message and a hint."""


@dataclass(frozen=True, slots=True)
class Access:
    token: str | None = field(repr=False)
    """The token from `api.token_file`, or None if that is not configured."""
    is_loopback: bool
    """Whether the API listens only on loopback, where a token is optional."""
    reads_need_token: bool = False
    read_tokens: Callable[[], Tokens] = Tokens
    """Returns the named and the revoked tokens, which `primacy token` manages in the store."""
    unix_user_refusal: str = ""
    """Why this request's client may do nothing without a token, or empty."""

    def read_refusal(self, authorization: str | None, host: str | None) -> Refusal | None:
        """Like `refusal`, for a request that changes nothing."""
        if not (self.reads_need_token or self.unix_user_refusal):
            return None
        return self.refusal(authorization, host, is_read=True)

    def refusal(
        self, authorization: str | None, host: str | None, *, is_read: bool = False
    ) -> Refusal | None:
        """Return why a change is refused, given these two headers, or None if it is allowed."""
        if self.token is None:
            return self._without_token(host)
        if is_read and self.unix_user_refusal and not authorization:
            hint = f"{UNIX_USERS_HINT} Otherwise send the API token."
            return HTTPStatus.UNAUTHORIZED, self.unix_user_refusal, hint
        return self._with_token(authorization, self.token, is_read=is_read)

    def token_name(self, authorization: str | None) -> str:
        """Return the name of the token in this header, if `primacy token add` has made it."""
        with suppress(OSError, msgspec.DecodeError):
            if self.token is not None and authorization:
                return self.read_tokens().name_of(authorization[len(BEARER) :].strip())
        return ""

    def _without_token(self, host: str | None) -> Refusal | None:
        if self.unix_user_refusal:
            return HTTPStatus.FORBIDDEN, self.unix_user_refusal, UNIX_USERS_HINT
        if self.reads_need_token:
            return HTTPStatus.FORBIDDEN, "no token is configured", "Set api.token_file."
        if not self.is_loopback:
            return (
                HTTPStatus.FORBIDDEN,
                "no token is configured, and the API listens on a non-loopback address",
                "Set api.token_file on every node, or use the command line on one of them.",
            )
        if not _names_loopback(host):
            return (  # This prevents DNS rebinding through a browser on this host.
                HTTPStatus.FORBIDDEN,
                "no token is configured, and the request was sent to a name, not to loopback",
                "Use http://127.0.0.1, or set api.token_file.",
            )
        return None

    def _with_token(
        self, authorization: str | None, token: str, *, is_read: bool
    ) -> Refusal | None:
        header = authorization or ""
        if not header.lower().startswith(BEARER):
            return (
                HTTPStatus.UNAUTHORIZED,
                "this request needs the API token",
                "Send the header Authorization: Bearer TOKEN (on the command line: --token-file).",
            )
        secret = header[len(BEARER) :].strip()
        try:
            # Without the list no token is accepted, because any of them may have been revoked.
            tokens = self.read_tokens()
        except FileNotFoundError:
            return (
                HTTPStatus.SERVICE_UNAVAILABLE,
                "this node has not reached the store yet, so it does not know the valid tokens",
                "Start the other nodes, or use another node.",
            )
        except (OSError, msgspec.DecodeError) as error:
            hint = "Use another node. This one restores the file from the store."
            return (
                HTTPStatus.SERVICE_UNAVAILABLE,
                f"the list of tokens is unreadable: {error}",
                hint,
            )
        if hmac.compare_digest(secret.encode(), token.encode()) and not tokens.is_revoked(secret):
            return None
        if (named_token := tokens.named.get(tokens.name_of(secret))) is None:
            hint = "See api.token_file and `primacy token list`."
            return HTTPStatus.UNAUTHORIZED, "the token is wrong", hint
        if named_token.is_read_only and not is_read:
            return HTTPStatus.FORBIDDEN, "the token is read-only", "Use a token with all rights."
        return None


def _names_loopback(host: str | None) -> bool:
    try:
        name = urllib.parse.urlsplit(f"//{host or ''}").hostname or ""
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return (host or "").partition(":")[0] == "localhost"
