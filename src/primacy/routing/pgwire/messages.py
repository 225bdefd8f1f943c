"""Encodes and decodes PostgreSQL's messages. No I/O. Invalid input raises `Corrupt`.

Text stays bytes, because its encoding is the client's choice.
"""

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from primacy.errors import Corrupt
from primacy.routing.postgresql_wire import CANCEL_REQUEST, STARTUP_BYTES_MAX

HEADER = struct.Struct("!BI")
"""A message's type, and its length, which counts itself but not the type."""
LOGIN_MESSAGE_BYTES_MAX = 65_535
"""The server's own limit for a message before login."""
CANCEL_KEY_BYTES = range(8, 261)
"""A process ID and a secret, which protocol 3.2 allows to be longer than four bytes."""
PROTOCOL_3_0 = b"\0\3\0\0"


class FrontendType:
    """The types of a client's messages. They are plain integers, which compare fastest."""

    BIND = ord("B")
    CLOSE = ord("C")
    COPY_DATA = ord("d")
    COPY_DONE = ord("c")
    COPY_FAIL = ord("f")
    DESCRIBE = ord("D")
    EXECUTE = ord("E")
    FLUSH = ord("H")
    FUNCTION_CALL = ord("F")
    PARSE = ord("P")
    QUERY = ord("Q")
    SYNC = ord("S")
    TERMINATE = ord("X")


class BackendType:
    """The types of a server's messages."""

    COMMAND_COMPLETE = ord("C")
    COPY_DATA = ord("d")
    COPY_IN_RESPONSE = ord("G")
    DATA_ROW = ord("D")
    ERROR = ord("E")
    NOTICE = ord("N")
    PARAMETER_DESCRIPTION = ord("t")
    PARAMETER_STATUS = ord("S")
    PARSE_COMPLETE = ord("1")
    READY_FOR_QUERY = ord("Z")
    ROW_DESCRIPTION = ord("T")


class Auth(IntEnum):
    """The authentication requests that are understood."""

    OK = 0
    PASSWORD = 3
    MD5 = 5
    SASL = 10
    SASL_CONTINUE = 11
    SASL_FINAL = 12


class Message(NamedTuple):
    kind: bytes
    body: bytes

    def __bytes__(self) -> bytes:
        return message(self.kind, self.body)


@dataclass(frozen=True, slots=True)
class Startup:
    """A client's request for a session."""

    packet: bytes
    parameters: Mapping[bytes, bytes]

    @property
    def user(self) -> bytes:
        return self.parameters.get(b"user", b"")

    @property
    def database(self) -> bytes:
        return self.parameters.get(b"database") or self.user

    @property
    def is_replication(self) -> bool:
        value = self.parameters.get(b"replication", b"0").lower()
        # The server accepts any prefix of these words as false.
        return not any(word.startswith(value) for word in (b"false", b"no", b"off", b"0"))


@dataclass(frozen=True, slots=True)
class Cancel:
    """A request to cancel the statement of the session that was given `key`."""

    key: bytes

    def __bytes__(self) -> bytes:
        return first_packet(CANCEL_REQUEST + self.key)


def violation(what: str) -> Corrupt:
    return Corrupt(f"protocol violation: {what}", hint="Use a PostgreSQL client.")


def message(kind: bytes, *parts: bytes) -> bytes:
    body = b"".join(parts)
    return kind + (len(body) + 4).to_bytes(4) + body


SYNC = message(b"S")
FLUSH = message(b"H")
READY = message(b"Z", b"I")
TERMINATE = message(b"X")


def body_length(header: bytes, limit: int) -> int:
    length = int.from_bytes(header[1:]) - 4
    if not 0 <= length <= limit:
        raise violation(f"a message has {length} bytes, and the limit is {limit}")
    return length


def first_packet(body: bytes) -> bytes:
    """Frame one of a client's opening packets, which have a length but no type."""
    return (len(body) + 4).to_bytes(4) + body


def first_packet_length(head: bytes) -> int:
    length = int.from_bytes(head[:4])
    if not 8 <= length <= STARTUP_BYTES_MAX:
        raise violation("invalid length of startup packet")
    return length


def decode_first_packet(packet: bytes) -> Startup | Cancel:
    """Decode a first packet that does not ask for encryption."""
    code, rest = packet[4:8], packet[8:]
    if code == CANCEL_REQUEST:
        if len(rest) not in CANCEL_KEY_BYTES:
            raise violation("invalid length of cancel request")
        return Cancel(rest)
    if code[:2] != PROTOCOL_3_0[:2]:
        raise violation("only version 3 of the protocol is supported")
    # Names and values alternate, each ending in a zero byte, and one more zero ends the list.
    words = rest.split(b"\0")
    if len(words) % 2 or words[-2:] != [b"", b""] or not all(words[:-2:2]):
        raise violation("invalid startup packet layout")
    return Startup(packet, dict(zip(words[:-2:2], words[1:-2:2], strict=True)))


def startup(parameters: Mapping[bytes, bytes]) -> Startup:
    pairs = b"".join(b"%b\0%b\0" % each for each in parameters.items())
    return Startup(first_packet(PROTOCOL_3_0 + pairs + b"\0"), parameters)


def authentication(request: Auth, data: bytes = b"") -> bytes:
    return message(b"R", request.to_bytes(4), data)


def fatal(sqlstate: str, text: str) -> bytes:
    """Return an ErrorResponse that ends the session."""
    return error(sqlstate, text, "FATAL")


def first_request_length(data: bytes) -> int:
    """Return the length of the Query, or of the batch up to Sync, with which `data` begins.

    The result is 0 if the request is not complete.
    """
    offset = 0
    while offset + HEADER.size <= len(data):
        kind, length = HEADER.unpack_from(data, offset)
        is_last = kind == FrontendType.SYNC or (kind == FrontendType.QUERY and not offset)
        offset += length + 1
        if is_last:
            return offset if length >= 4 and offset <= len(data) else 0
    return 0


def with_hint(body: bytes, hint: str) -> bytes:
    """Return the ErrorResponse that has this body, with a hint unless it has one."""
    has_hint = b"\0H" in body
    return message(b"E", body if has_hint else body[:-1] + b"H" + hint.encode() + b"\0\0")


def error(sqlstate: str, text: str, severity: str = "ERROR") -> bytes:
    # Each field begins with its code: S and V for the severity, C the SQLSTATE, M the message.
    fields = (f"S{severity}", f"V{severity}", f"C{sqlstate}", "M" + text.replace("\0", ""))
    return message(b"E", "\0".join(fields).encode("ascii", "replace"), b"\0\0")


@dataclass(frozen=True, slots=True)
class Report:
    """The fields of an ErrorResponse or a NoticeResponse that the router uses."""

    is_fatal: bool
    sqlstate: str
    text: str
    # The name of the server's C function that has reported it.
    routine: str


def decode_report(body: bytes) -> Report:
    fields = {each[:1]: each[1:].decode(errors="replace") for each in body.split(b"\0")}
    is_fatal = fields.get(b"V") in ("FATAL", "PANIC")
    return Report(is_fatal, fields.get(b"C", ""), fields.get(b"M", ""), fields.get(b"R", ""))


def parameter_status(name: bytes, value: bytes) -> bytes:
    return message(b"S", name, b"\0", value, b"\0")


def decode_parameter_status(body: bytes) -> tuple[bytes, bytes]:
    name, _, value = body.partition(b"\0")
    return name, value[:-1]


def parse(name: bytes, text: bytes, types: Sequence[int] = ()) -> bytes:
    oids = struct.pack(f"!H{len(types)}I", len(types), *types)
    return message(b"P", name, b"\0", text, b"\0", oids)


def describe(name: bytes) -> bytes:
    return message(b"D", b"S", name, b"\0")


def close(name: bytes) -> bytes:
    return message(b"C", b"S", name, b"\0")


def execute(name: bytes, *values: bytes | None, portal: bytes = b"") -> bytes:
    """Bind text values to a prepared statement, and execute it."""
    # The zeros end the names and ask for text format throughout. In Execute, they mean all rows.
    bind = message(b"B", portal, b"\0", name, b"\0\0\0", _encode_values(values), b"\0\0")
    return bind + message(b"E", portal, b"\0\0\0\0\0")


def function_call(oid: int, *values: bytes | None, is_result_binary: bool = False) -> bytes:
    """Return a FunctionCall of the function `oid`, with arguments in text format."""
    result_format = int(is_result_binary).to_bytes(2)
    return message(b"F", oid.to_bytes(4), b"\0\0", _encode_values(values), result_format)


def _encode_values(values: Sequence[bytes | None]) -> bytes:
    """Encode a count and the values, each after its length. NULL has the length -1."""
    encoded = (b"\xff" * 4 if each is None else len(each).to_bytes(4) + each for each in values)
    return len(values).to_bytes(2) + b"".join(encoded)


def count_messages(data: bytes, kind: bytes) -> int:
    count = offset = 0
    while offset < len(data):
        count += data[offset] == kind[0]
        offset += HEADER.unpack_from(data, offset)[1] + 1
    return count


def decode_values(body: bytes, offset: int = 0) -> list[bytes | None]:
    """Decode the counted values of a DataRow, or those of a Bind that begin at `offset`."""
    count = int.from_bytes(body[offset : offset + 2])
    offset += 2
    values: list[bytes | None] = []
    for _ in range(count):
        length = int.from_bytes(body[offset : offset + 4], signed=True)
        start = offset + 4
        offset = start + max(length, 0)
        if offset > len(body):
            raise violation("a value is longer than its message")
        values.append(None if length < 0 else body[start:offset])
    return values


def decode_bind(body: bytes) -> tuple[bytes, int]:
    """Return the name of a Bind's statement, and the offset of its values."""
    portal_end = body.find(b"\0")
    name_end = body.find(b"\0", portal_end + 1)
    if name_end < 0:
        raise violation("a Bind message names no statement")
    format_count = int.from_bytes(body[name_end + 1 : name_end + 3])
    return body[portal_end + 1 : name_end], name_end + 3 + 2 * format_count


def decode_columns(body: bytes) -> bytes:
    """Reduce a RowDescription to what decoding its rows depends on: names, types and modifiers.

    Characters outside ASCII are left out, so that the result is the same in most encodings.
    """
    columns = []
    offset = 2
    while (end := body.find(b"\0", offset)) >= 0:
        name = body[offset : end + 1].decode("ascii", "ignore").encode()
        # 18 bytes follow the name: the table and column (6), the type, its size and its modifier
        # (10), and the format (2).
        columns.append(name + body[end + 7 : end + 17])
        offset = end + 19
    return b"".join(columns)
