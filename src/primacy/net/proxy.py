"""Version 2 of HAProxy's PROXY protocol, which passes a client's address on to a server."""

import struct
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address

from primacy.errors import Corrupt
from primacy.model import Address

SIGNATURE = b"\r\n\r\n\x00\r\nQUIT\n"
BODY_BYTES_MAX = 512

_HEAD = struct.Struct("!12sBBH")
"""The signature, the version and command, the address family, and the length of the rest."""
_FIELD = struct.Struct("!BH")
"""The type and the length of an optional field, which follows the addresses."""
_PROXY_COMMAND = 0x21
"""Version 2 in the upper four bits, and the command PROXY in the lower four."""
_TCP4 = 0x11
_TCP6 = 0x21


@dataclass(frozen=True, slots=True)
class Ends:
    """The numeric addresses of the client and of the port that it connected to."""

    client: tuple[str, int]
    server: tuple[str, int]


@dataclass(frozen=True, slots=True)
class ProxyHeader:
    ends: Ends | None
    """None if the connection is not proxied TCP, such as a load balancer's health check."""
    fields: Mapping[int, bytes]
    byte_count: int


def encode_header(ends: Ends, fields: Mapping[int, bytes]) -> bytes:
    client = _address(ends.client[0])
    server = _address(ends.server[0])
    if client.version != server.version:
        client = _as_v6(client)
        server = _as_v6(server)
    body = client.packed + server.packed + struct.pack("!HH", ends.client[1], ends.server[1])
    body += b"".join(_FIELD.pack(kind, len(value)) + value for kind, value in fields.items())
    family = _TCP4 if client.version == 4 else _TCP6
    return _HEAD.pack(SIGNATURE, _PROXY_COMMAND, family, len(body)) + body


def decode_header(data: bytes) -> ProxyHeader | None:
    """Return the header that `data` begins with, or None if it is incomplete. Raises `Corrupt`."""
    if not _may_be_header(data):
        raise bad_header("the signature is missing")
    if len(data) < _HEAD.size:
        return None
    _, command, family, size = _HEAD.unpack_from(data)
    if command >> 4 != 2:
        raise bad_header(f"it has version {command >> 4}")
    if size > BODY_BYTES_MAX:
        raise bad_header(f"{size} bytes are more than {BODY_BYTES_MAX}")
    end = _HEAD.size + size
    if len(data) < end:
        return None
    if command != _PROXY_COMMAND or family not in (_TCP4, _TCP6):
        return ProxyHeader(None, {}, end)
    layout = struct.Struct("!4s4sHH" if family == _TCP4 else "!16s16sHH")
    if size < layout.size:
        raise bad_header("its addresses are cut short")
    client, server, client_port, listener_port = layout.unpack_from(data, _HEAD.size)
    fields = {}
    rest = data[_HEAD.size + layout.size : end]
    while len(rest) >= _FIELD.size:
        kind, length = _FIELD.unpack_from(rest)
        fields[kind] = rest[_FIELD.size :][:length]
        rest = rest[_FIELD.size + length :]
    return ProxyHeader(
        Ends((_text(client), client_port), (_text(server), listener_port)), fields, end
    )


def header_in(data: bytes) -> tuple[str, int] | None:
    """Return the client's address and the size of an optional header; None if it is incomplete.

    If `data` does not start with a header, the result is `("", 0)`.
    """
    if not _may_be_header(data):
        return "", 0
    header = decode_header(data)
    if header is None:
        return None
    return str(Address(*header.ends.client)) if header.ends else "", header.byte_count


def bad_header(reason: str) -> Corrupt:
    return Corrupt(
        f"not a PROXY header of version 2: {reason}", hint="Check what connects to this port."
    )


def _may_be_header(data: bytes) -> bool:
    return SIGNATURE.startswith(data[: len(SIGNATURE)])


def _text(packed: bytes) -> str:
    address = ip_address(packed)
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return f"::ffff:{mapped}" if mapped else str(address)


def _address(text: str) -> IPv4Address | IPv6Address:
    """Parse an address without its scope, turning an IPv4-mapped one back into IPv4."""
    found = ip_address(text.split("%", 1)[0])
    return (found.ipv4_mapped or found) if isinstance(found, IPv6Address) else found


def _as_v6(address: IPv4Address | IPv6Address) -> IPv6Address:
    return address if isinstance(address, IPv6Address) else IPv6Address(f"::ffff:{address}")
