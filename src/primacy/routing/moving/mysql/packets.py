"""Encodes and decodes the packets of MySQL's protocol. No I/O. Invalid input raises `Corrupt`.

A packet has three bytes of length, a sequence number and a *payload*. Most functions here take the
payload alone. The *scramble* is the server's random challenge at a login, and the *proof* is the
client's answer to it.
"""

import re
from dataclasses import dataclass, replace
from enum import IntEnum, IntFlag

from primacy.errors import Corrupt

HEADER_BYTES = 4
PAYLOAD_BYTES_MAX = 0xFFFFFF
"""A payload of this length continues in the next packet."""
LOGIN_BYTES_MAX = 128 * 1024
"""Connection attributes alone may take 64 KiB."""
SSL_REQUEST_BYTES = 32
OK, MORE_DATA, LOCAL_FILE, EOF, ERROR = 0x00, 0x01, 0xFB, 0xFE, 0xFF
"""The first byte of a server's packet. 0xFB is also NULL in a row, and the lowest first byte that
is not a length-encoded integer by itself."""
NATIVE, CACHING_SHA2 = b"mysql_native_password", b"caching_sha2_password"

IN_TRANSACTION, AUTOCOMMIT, MORE_RESULTS, CURSOR_EXISTS, LAST_ROW_SENT = 1, 2, 8, 0x40, 0x80
"""The status flags in OK and EOF packets."""
NO_BACKSLASH_ESCAPES, METADATA_CHANGED, READ_ONLY, ANSI_QUOTES = 0x200, 0x400, 0x2000, 0x8000


class Capability(IntFlag):
    CONNECT_WITH_DB = 1 << 3
    COMPRESS = 1 << 5
    PROTOCOL_41 = 1 << 9
    SSL = 1 << 11
    PLUGIN_AUTH = 1 << 19
    CONNECT_ATTRIBUTES = 1 << 20


OFFERED = (1 << 24) - 1 - Capability.COMPRESS
"""The capabilities that the router offers to clients.

Compression and the flags from bit 24 on are left out, because they change the framing of requests
or results.
"""
OFFERED_BY_MARIADB = 0b1100
"""Of its own capabilities: bulk execution and extended type information."""


class Command(IntEnum):
    QUIT = 0x01
    INIT_DB = 0x02
    QUERY = 0x03
    FIELD_LIST = 0x04
    STATISTICS = 0x09
    KILL = 0x0C
    PING = 0x0E
    CHANGE_USER = 0x11
    BINLOG_DUMP = 0x12
    REGISTER_REPLICA = 0x15
    PREPARE = 0x16
    EXECUTE = 0x17
    SEND_LONG_DATA = 0x18
    CLOSE = 0x19
    RESET = 0x1A
    SET_OPTION = 0x1B
    FETCH = 0x1C
    BINLOG_DUMP_GTID = 0x1E
    RESET_CONNECTION = 0x1F
    BULK_EXECUTE = 0xFA


def violation(what: str) -> Corrupt:
    return Corrupt(f"protocol violation: {what}", hint="Use a MySQL or MariaDB client.")


def packet(sequence: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "little") + bytes([sequence & 0xFF]) + payload


def request(payload: bytes) -> bytes:
    """Return the packets of a command of any length. The last one is never full."""
    starts = range(0, len(payload) + 1, PAYLOAD_BYTES_MAX)
    return b"".join(packet(n, payload[at : at + PAYLOAD_BYTES_MAX]) for n, at in enumerate(starts))


def command(kind: Command, argument: bytes = b"") -> bytes:
    return packet(0, bytes([kind]) + argument)


def number(data: bytes, start: int, size: int) -> int:
    """Return the little-endian integer of `size` bytes at `start`."""
    return int.from_bytes(data[start : start + size], "little")


def read_length(data: bytes, offset: int) -> tuple[int, int]:
    """Return a length-encoded integer and the offset after it."""
    if offset >= len(data):
        raise violation("a packet is cut short")
    size = {0xFC: 2, 0xFD: 3, 0xFE: 8}.get(data[offset], 0)
    return number(data, offset + 1, size) if size else data[offset], offset + 1 + size


def decode_ok(payload: bytes) -> tuple[int, int]:
    """Return the status and the warning count of an OK or EOF packet.

    After its first byte, an EOF packet has the warning count and the status. An OK packet has two
    length-encoded integers, the affected rows and the insert ID, and then the status and the
    warning count.
    """
    if payload[:1] == b"\xfe":
        return number(payload, 3, 2), number(payload, 1, 2)
    if len(payload) >= 7 and payload[1] < LOCAL_FILE and payload[2] < LOCAL_FILE:  # The usual case.
        return payload[3] | payload[4] << 8, payload[5] | payload[6] << 8
    _, offset = read_length(payload, read_length(payload, 1)[1])  # Skip the two integers.
    return number(payload, offset, 2), number(payload, offset + 2, 2)


def with_status(eof: bytes, flags: int) -> bytes:
    """Return an EOF packet with these status flags added."""
    return eof[:3] + (number(eof, 3, 2) | flags).to_bytes(2, "little") + eof[5:]


def insert_id_of(ok: bytes) -> int:
    """Return the OK packet's second integer, which follows the number of affected rows."""
    return read_length(ok, read_length(ok, 1)[1])[0]


def with_certificate_proof(ok: bytes, proof: bytes) -> bytes:
    """Replace the hash that `has_certificate_proof` has found."""
    return ok[:9] + proof + ok[9 + len(proof) :]


def has_certificate_proof(ok: bytes) -> bool:
    """Whether an OK packet has the hash of 64 digits that MariaDB 11.4 adds after a TLS login.

    The hash is in the packet's message, which has the length 0x41 and begins with the byte 1.
    """
    return ok[7:9] == b"\x41\x01" and len(ok) >= 73


def decode_error(payload: bytes) -> tuple[int, str]:
    """Return an error packet's code and text, skipping any `#` and SQLSTATE between them."""
    text = payload[9:] if payload[3:4] == b"#" else payload[3:]
    return number(payload, 1, 2), text.decode(errors="replace")


def decode_row(payload: bytes) -> list[bytes | None]:
    """Return the values of a row in the text protocol, with None for NULL."""
    values: list[bytes | None] = []
    offset = 0
    while offset < len(payload):
        if payload[offset] == LOCAL_FILE:
            values.append(None)
            offset += 1
        else:
            length, start = read_length(payload, offset)
            offset = start + length
            values.append(payload[start:offset])
    return values


@dataclass(frozen=True, slots=True)
class Greeting:
    payload: bytes
    connection_id: int
    capabilities: int
    scramble: bytes
    plugin: bytes

    @property
    def is_mariadb(self) -> bool:
        """MariaDB identifies itself by clearing the lowest capability bit."""
        return not self.capabilities & 1

    @property
    def version(self) -> int:
        """As in executable comments, such as 80402. Older MariaDB servers begin with 5.5.5."""
        parts = re.match(rb"(?:5\.5\.5-)?(\d{1,3})\.(\d\d?)\.(\d\d?)", self.payload[1:])
        return int(parts[1]) * 10000 + int(parts[2]) * 100 + int(parts[3]) if parts else 0

    def offering(self, connection_id: int, *, has_tls: bool) -> Greeting:
        """The greeting with another ID, and only the capabilities that the router can follow."""
        offered = self.capabilities & OFFERED & ~(0 if has_tls else int(Capability.SSL))
        payload = bytearray(self.payload)
        # `at` is the lower half of the capabilities; see `decode_greeting` for the layout.
        # MariaDB's own capabilities are 14 bytes further on.
        at = payload.index(0, 1) + 14
        payload[at - 13 : at - 9] = connection_id.to_bytes(4, "little")
        payload[at : at + 2] = (offered & 0xFFFF).to_bytes(2, "little")
        payload[at + 5 : at + 7] = (offered >> 16).to_bytes(2, "little")
        payload[at + 14 : at + 18] = bytes([payload[at + 14] & OFFERED_BY_MARIADB, 0, 0, 0])
        return replace(
            self, payload=bytes(payload), capabilities=offered, connection_id=connection_id
        )


def decode_greeting(payload: bytes) -> Greeting:
    """Decode a server's first packet.

    After the version string come the connection ID (at offset 0), the scramble (4 and 31), the two
    halves of the capabilities (13 and 18), and the name of the login method (44).
    """
    at = payload.find(0, 1) + 1
    if payload[:1] != b"\x0a" or not at or len(payload) < at + 44:
        raise violation("the server's greeting is invalid")
    capabilities = number(payload, at + 13, 2) | number(payload, at + 18, 2) << 16
    scramble = payload[at + 4 : at + 12] + payload[at + 31 : at + 43]
    plugin = payload[at + 44 :].partition(b"\0")[0]
    return Greeting(payload, number(payload, at, 4), capabilities, scramble, plugin)


@dataclass(frozen=True, slots=True, repr=False)
class Response:
    """A client's answer to the greeting."""

    head: bytes
    """The capabilities, the packet limit and the character set. Alone, it asks for TLS."""
    user: bytes
    proof: bytes
    database: bytes
    plugin: bytes
    attributes: bytes

    @property
    def capabilities(self) -> int:
        return number(self.head, 0, 4)

    @property
    def program_name(self) -> bytes:
        """The connection attribute of that name, or nothing."""
        _, _, rest = self.attributes.partition(b"\x0cprogram_name")
        return rest[1 : 1 + rest[0]] if rest and rest[0] < LOCAL_FILE else b""

    def limited_to(self, capabilities: int) -> Response:
        """Return the response without the capabilities that the client was not offered."""
        # The lowest bit is not a real capability. It only tells MySQL's clients from MariaDB's.
        flags = (self.capabilities & (capabilities | 1)).to_bytes(4, "little")
        mariadb_flags = bytes([self.head[28] & OFFERED_BY_MARIADB, 0, 0, 0])
        attributes = self.attributes
        # Drop any compression level that follows the attributes.
        if attributes and self.capabilities & Capability.CONNECT_ATTRIBUTES:
            length, start = read_length(attributes, 0)
            attributes = attributes[: start + length]
        return replace(self, head=flags + self.head[4:28] + mariadb_flags, attributes=attributes)

    def encrypted(self, *, is_on: bool) -> Response:
        """Return the response with the capability SSL set or cleared."""
        flags = self.capabilities & ~int(Capability.SSL) | (Capability.SSL if is_on else 0)
        return replace(self, head=flags.to_bytes(4, "little") + self.head[4:])

    def __bytes__(self) -> bytes:
        flags, size = self.capabilities, len(self.proof)
        length = bytes([size]) if size < LOCAL_FILE else b"\xfc" + size.to_bytes(2, "little")
        database = self.database + b"\0" if flags & Capability.CONNECT_WITH_DB else b""
        plugin = self.plugin + b"\0" if flags & Capability.PLUGIN_AUTH else b""
        parts = (self.head, self.user, b"\0", length, self.proof, database, plugin, self.attributes)
        return b"".join(parts)


def decode_response(payload: bytes) -> Response:
    flags = number(payload, 0, 4)
    end = payload.find(0, SSL_REQUEST_BYTES)
    if not flags & Capability.PROTOCOL_41 or end < 0:
        raise violation("the client's handshake is invalid, or older than protocol 4.1")
    length, start = read_length(payload, end + 1)
    if length > min(0xFFFF, len(payload) - start):
        raise violation("the client's proof is cut short")
    rest = payload[start + length :]
    database, plugin = b"", NATIVE
    if flags & Capability.CONNECT_WITH_DB:
        database, _, rest = rest.partition(b"\0")
    if flags & Capability.PLUGIN_AUTH:
        plugin, _, rest = rest.partition(b"\0")
    user, proof = payload[SSL_REQUEST_BYTES:end], payload[start : start + length]
    return Response(payload[:SSL_REQUEST_BYTES], user, proof, database, plugin, rest)


def decode_change_user(payload: bytes, login: Response) -> Response:
    """Return the client's login with the account, database and character set of the command."""
    # The command has the user, the proof after its length, the database and two bytes of collation.
    # The login method and the attributes may follow. Byte 8 of `head` is the collation.
    user, _, rest = payload[1:].partition(b"\0")
    size = number(rest, 0, 1)
    database, _, tail = rest[1 + size :].partition(b"\0")
    head = login.head[:8] + (tail[:1] or login.head[8:9]) + login.head[9:]
    plugin, attributes = NATIVE, tail[2:]
    if login.capabilities & Capability.PLUGIN_AUTH and attributes:
        plugin, _, attributes = attributes.partition(b"\0")
    if login.capabilities & Capability.CONNECT_ATTRIBUTES:
        attributes = attributes or b"\0"
    return Response(head, user, rest[1 : 1 + size], database, plugin, attributes)


def change_user_without_proof(account: Response) -> bytes:
    """Return a COM_CHANGE_USER that makes the server ask for a proof with a new scramble.

    It names a login method that no server has, so that the server asks to switch to its own.
    """
    parts = (account.user, b"", account.database, account.head[8:9], b"primacy", account.attributes)
    return bytes([Command.CHANGE_USER]) + b"\0".join(parts)
