"""What an application host's router may ask of a node's router.

A connection to the peer port carries one request, and then one reply or, for a watch, many. Each is
MessagePack, preceded by its length in four bytes.
"""

import hmac

import msgspec

from primacy.coordination.api import RangeResult, WatchBatch
from primacy.errors import Corrupt
from primacy.model import NodeId, Revision
from primacy.replication.records import AppRouterRecord, encoded
from primacy.routing.link import Link

REQUEST_BYTES_MAX = 64 * 1024
REPLY_BYTES_MAX = 64 * 1024 * 1024


class ReadSettings(msgspec.Struct, frozen=True, tag=True):
    pass


class Read(msgspec.Struct, frozen=True, tag=True):
    """A linearizable read. The reply leaves out the keys that routing does not need."""

    key: str
    is_prefix: bool


class Watch(msgspec.Struct, frozen=True, tag=True):
    from_revision: Revision


class WriteCounts(msgspec.Struct, frozen=True, tag=True):
    """Stores the router's encoded counts of moved and ended sessions."""

    value: bytes


class WritePage(msgspec.Struct, frozen=True, tag=True):
    """A part of the router's report for `primacy sessions`."""

    survey: str
    number: int
    value: bytes


class ReadVerifier(msgspec.Struct, frozen=True, tag=True):
    """Asks for a role's stored password, with which the router checks a client's login."""

    role: bytes


class ClusterSettings(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The part of the cluster's configuration that a router needs.

    `peers` has the address of each node's peer port. Most other fields become those of the same
    names in `RoutePolicy`.
    """

    engine: str
    peers: dict[NodeId, tuple[str, int]]
    purposes: dict[NodeId, str]
    ttl_s: float
    drain_s: float
    hold_s: float
    lag_max_transactions: int
    lag_max_s: float
    ro_to_primary: bool
    custom_settings: list[str] | None
    refuses_unreplicated: bool = False
    refuses_replacement: bool = False
    refuses_hazards: bool = False
    """Only routers of release 0.8.0 read it. It equals `refuses_unreplicated`."""


class Value(msgspec.Struct, frozen=True, tag=True):
    """A verifier, a confirmation, or a sign that an idle watch is alive."""

    value: bytes = b""


class Changes(msgspec.Struct, frozen=True, tag=True):
    batch: WatchBatch


class Failure(msgspec.Struct, frozen=True, tag=True):
    what: str
    is_final: bool = False
    """Another node would refuse too."""


Request = ReadSettings | Read | Watch | WriteCounts | WritePage | ReadVerifier
Reply = ClusterSettings | RangeResult | Value | Changes | Failure

REQUESTS: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
REPLIES: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)


def key_of(secret: bytes, record: AppRouterRecord) -> bytes:
    """Derive a router's key. Changing its record in the store therefore only invalidates it."""
    return hmac.digest(secret, b"app-router:" + encoded(record), "sha256")


def router_id(name: str) -> NodeId:
    """Return an application host's name among the routers, which no node can have."""
    return NodeId(f"app:{name}")


def send(link: Link, message: msgspec.Struct) -> None:
    body = msgspec.msgpack.encode(message)
    link.write(len(body).to_bytes(4) + body)


async def receive[T](link: Link, decoder: msgspec.msgpack.Decoder[T], limit: int) -> T:
    """Raises `Corrupt` or `ConnectionError`."""
    length = int.from_bytes(await link.read(4))
    hint = "Run the same release on the application's host and on the nodes."
    if length > limit:
        raise Corrupt(f"a message has {length} bytes, and the limit is {limit}", hint=hint)
    try:
        return decoder.decode(await link.read(length))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise Corrupt(f"an invalid message: {error}", hint=hint) from None
