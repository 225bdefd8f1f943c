"""Open and authenticate clone connections, for all engines.

No data is sent or accepted until the other end has proved that it knows the cluster secret.

A clone copies the data of one node, the *donor*, to another, the *receiver*. The receiver sends a
`Hello`, the donor a `Challenge`, the receiver its `Proof`, and the donor a `Header` with its own
proof. The data follows in pieces, and a `Trailer` ends it. `clone_wire.py` has the messages.
"""

import asyncio
import secrets
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from primacy.engines import clone_wire as wire
from primacy.errors import PrimacyError, Rejected, Unavailable
from primacy.model import Address, NodeId
from primacy.net import proofs
from primacy.net.network import PLAIN, Admit, Network
from primacy.net.tls import certificate_refusal
from primacy.runtime.tasks import start_task
from primacy.telemetry import Event, Sink

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Ends:
    """The settings of one end of a clone connection."""

    cluster: str
    node: NodeId
    """The local node."""
    secret: bytes = field(repr=False)
    peer_s: float
    """The timeout for connecting and for each handshake reply."""
    silence_s: float
    """The timeout while the peer prepares, sends or stores data."""
    network: Network = PLAIN


def new_nonce() -> str:
    return secrets.token_hex(proofs.NONCE_BYTES)


# ---- the donor


@asynccontextmanager
async def clone_listener(
    address: Address,
    handler: Handler,
    *,
    node: NodeId,
    events: Sink,
    network: Network = PLAIN,
    admit: Admit = Admit.NODES,
) -> AsyncIterator[None]:
    """Serve clone requests until the context exits, then cancel those still in progress.

    Raises `Rejected` if the port is in use.
    """
    serving: set[asyncio.Task[None]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await handler(reader, writer)
        except PrimacyError as error:
            events(Event("clone-refused", {"node": node, "reason": error.what}))
        except OSError as error:
            events(Event("clone-broken", {"node": node, "reason": str(error)}))
        finally:
            writer.close()

    def begin(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = start_task(events, serve(reader, writer))
        serving.add(task)
        task.add_done_callback(serving.discard)

    def accept() -> asyncio.Protocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), begin)

    listener = await network.listen(address, accept, name="clone", admit=admit, events=events)
    try:
        yield
    finally:
        listener.close()
        for task in serving:
            task.cancel()
        if serving:
            await asyncio.wait(serving)


async def admitted[H: wire.Hello](
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: Ends, kind: type[H]
) -> tuple[H, wire.Challenge]:
    """Authenticate the receiver, and return its `Hello` and the challenge that it has answered.

    `kind` is the engine's subclass of `Hello`. Raises `Rejected` if the receiver does not know the
    secret.
    """
    hello = await wire.receive(reader, kind, within_s=ends.peer_s)
    challenge = wire.Challenge(
        nonce=new_nonce(), version=wire.VERSIONS.agree(hello.format, hello.newest or 0)
    )
    await wire.send(writer, challenge)
    proof = await wire.receive(reader, wire.Proof, within_s=ends.peer_s)
    expected = wire.mac(ends.secret, "receiver", hello, challenge)
    if hello.cluster != ends.cluster or not proofs.is_proof(proof.mac, expected):
        raise Rejected(f"{hello.node!r} does not know the secret", hint="Check its secret.")
    return hello, challenge


def header(
    ends: Ends, hello: wire.Hello, challenge: wire.Challenge, *, total_bytes: int
) -> wire.Header:
    """Build the header with the donor's proof and the estimated size."""
    mac = wire.mac(ends.secret, "donor", hello, challenge)
    return wire.Header(mac=mac, total_bytes=total_bytes)


async def send_piece(writer: asyncio.StreamWriter, piece: bytes, ends: Ends) -> None:
    """Send one piece. Raises `Unavailable` if the receiver stalls, as others may be waiting."""
    try:
        async with asyncio.timeout(ends.silence_s):
            await wire.send_piece(writer, piece)
    except TimeoutError as error:
        raise Unavailable(
            f"the receiver read no data for {ends.silence_s:.0f} s",
            hint="Check the receiving node.",
        ) from error


async def end_stream(writer: asyncio.StreamWriter, *, error_message: str) -> None:
    """End the stream. `error_message` is the error message, or empty on success."""
    await wire.send_piece(writer, b"")  # An empty piece marks the end of the data.
    await wire.send(writer, wire.Trailer(is_ok=not error_message, error_message=error_message))


# ---- the receiver


@asynccontextmanager
async def donor_connection(
    address: Address, ends: Ends, hello: wire.Hello
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter, int]]:
    """Connect to a donor, and yield the authenticated streams and its size estimate.

    Raises `Unavailable` if the donor does not answer, and `Rejected` if its proof is wrong.
    """
    try:
        async with asyncio.timeout(ends.peer_s):
            reader, writer = await _open_stream(address, ends.network)
    except (OSError, TimeoutError) as error:
        raise certificate_refusal(error, address) or Unavailable(
            f"the clone port {address} does not answer: {str(error) or 'timed out'}",
            hint="Try again.",
        ) from error
    try:
        await wire.send(writer, hello)
        challenge = await wire.receive(reader, wire.Challenge, within_s=ends.peer_s)
        wire.VERSIONS.agree(challenge.version)
        mac = wire.mac(ends.secret, "receiver", hello, challenge)
        await wire.send(writer, wire.Proof(mac=mac))
        answer = await wire.receive(reader, wire.Header, within_s=ends.silence_s)
        if not proofs.is_proof(answer.mac, wire.mac(ends.secret, "donor", hello, challenge)):
            raise Rejected(
                "the donor does not know the secret",
                hint="Check that both nodes have the same secret.",
            )
        yield reader, writer, answer.total_bytes
    except (ConnectionError, ssl.SSLError) as error:
        raise certificate_refusal(error, address) or Unavailable(
            "the clone's connection was lost", hint="Try again."
        ) from error
    finally:
        writer.close()


async def _open_stream(
    address: Address, network: Network
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader = asyncio.StreamReader()
    writers: list[asyncio.StreamWriter] = []
    protocol = asyncio.StreamReaderProtocol(reader, lambda _, writer: writers.append(writer))
    await network.connect(address, protocol)
    return reader, writers.pop()
