"""The numbered requests and responses between store clients and members.

Each request gets one response with its number; a watch gets many, ending with a `Failure`. An
invalid request is rejected without closing the connection, which other callers share.
"""

import msgspec

from primacy.coordination.api import WatchBatch
from primacy.coordination.embedded.commands import (
    Answer,
    Failure,
    OpenSession,
    Refusal,
    Write,
    rejected,
)
from primacy.coordination.embedded.requests import Read, ReadStatus, RenewLease
from primacy.errors import Corrupt, Rejected
from primacy.model import Revision
from primacy.net.versions import Versions

VERSIONS = Versions("store", 1, 1)

PROGRESS_S = 0.33
"""The interval between progress messages on a watch."""

SILENCE_MAX_S = 1.0
"""A watch moves to another member after this long without a message.

It equals the shortest lease, so a frozen or partitioned member hides changes for no longer than
that.
"""


class WatchKeys(msgspec.Struct, frozen=True, tag=True):
    """Stream all changes from `from_revision` on. The first response is sent immediately."""

    key: str
    is_prefix: bool
    from_revision: Revision
    level: int = 0
    """The highest feature level that the client supports. Release 0.8.0 does not say."""


class CancelWatch(msgspec.Struct, frozen=True, tag=True):
    """End the watch started by request `number`. That watch then receives a `Failure`."""

    number: int


class Negotiate(msgspec.Struct, frozen=True, tag=True):
    """The versions that a client speaks, or in an answer the one chosen. The default is 1."""

    oldest: int
    newest: int


class Watched(msgspec.Struct, frozen=True, tag=True):
    batch: WatchBatch


class Request(msgspec.Struct, omit_defaults=True, frozen=True, array_like=True):
    number: int
    body: Read | RenewLease | ReadStatus | OpenSession | Write | WatchKeys | CancelWatch | Negotiate
    tickets: dict[int, str] = {}
    """Proofs that a user owns the sessions and leases in the request; see `access`."""


class Response(msgspec.Struct, omit_defaults=True, frozen=True, array_like=True):
    number: int
    body: Answer | Watched | Negotiate
    tickets: dict[int, str] = {}


class _Numbered(msgspec.Struct, frozen=True, array_like=True):
    """Just the number of a request, which is enough to reject it."""

    number: int


_ENCODER = msgspec.msgpack.Encoder()
_REQUESTS: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
_NUMBERED: msgspec.msgpack.Decoder[_Numbered] = msgspec.msgpack.Decoder(_Numbered)
_RESPONSES: msgspec.msgpack.Decoder[Response] = msgspec.msgpack.Decoder(Response)


def payload_of(message: Request | Response) -> bytes:
    """Encode a message. Raises `Rejected` for a key that is not valid UTF-8."""
    try:
        return _ENCODER.encode(message)
    except UnicodeEncodeError as error:
        raise Rejected(
            f"{error.object!r} is not valid UTF-8", hint="Choose another key."
        ) from error


def request_in(payload: bytes) -> Request | Response:
    """Decode a request, or return a response that rejects it.

    Raises `Corrupt` if even its number cannot be read.
    """
    try:
        return _REQUESTS.decode(payload)
    except msgspec.ValidationError as error:
        hint = "Check the types of what was passed, and run the same release on both ends."
        return Response(_number_in(payload), rejected(f"the store cannot read it: {error}", hint))
    except msgspec.DecodeError as error:
        raise Corrupt(f"not a request: {error}", hint="Is this a client of the store?") from error


def _number_in(payload: bytes) -> int:
    try:
        return _NUMBERED.decode(payload).number
    except msgspec.DecodeError as error:
        raise Corrupt(f"not a request: {error}", hint="Is this a client of the store?") from error


def response_in(payload: bytes) -> Response:
    """Decode a response. Raises `Corrupt` if it is invalid."""
    try:
        return _RESPONSES.decode(payload)
    except msgspec.DecodeError as error:
        raise Corrupt(f"not a response: {error}", hint="Is this a member of the store?") from error


NO_TLS = Failure(
    Refusal.UNAVAILABLE,
    "the store requires TLS",
    "Add ?tls_ca=PATH/ca.crt&tls_cert=PATH/NAME.pem to its URL, or use the cluster's current"
    " configuration file.",
)
"""The reply to a plain connection, which the member then closes."""
