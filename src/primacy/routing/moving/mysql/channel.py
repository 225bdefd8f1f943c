"""Exchanges packets with a MySQL client or server, and runs the router's own statements."""

from collections.abc import Sequence
from dataclasses import dataclass

from primacy.routing.link import Link
from primacy.routing.moving.mysql import packets
from primacy.routing.moving.mysql.packets import EOF, ERROR, HEADER_BYTES, OK, Command, number

RESULT_BYTES_MAX = 16 * 1024 * 1024 - 2
"""The limit for the answer to one of the router's own statements."""
TIMED_OUT = (1969, 3024)
"""The errors of MariaDB and MySQL for a statement that exceeds the session's time limit."""
TIMEOUTS_MAX = 100
"""How often such a statement is repeated."""


class ServerError(ConnectionError):
    """The server answered with an error packet."""

    def __init__(self, payload: bytes) -> None:
        self.payload = payload
        self.code, text = packets.decode_error(payload)
        super().__init__(text)


@dataclass(slots=True)
class Result:
    columns: list[bytes]
    rows: list[list[bytes | None]]
    status: int
    warning_count: int


def query(text: bytes) -> bytes:
    return bytes([Command.QUERY]) + text


def _is_counted_as_set(payload: bytes) -> bool:
    """Whether a command of the router certainly raises the server's `Com_set_option`.

    The router detects assignments by stored code from the part of that counter which it cannot
    explain. Counting too many of its own would hide one, so doubtful commands are left out.
    """
    # These begin `SET @@name`, the assignment of a user variable, SET NAMES and SET TRANSACTION.
    is_assignment = payload[1:7] in (b"SET @@", b"SET @`", b"SET NA", b"SET TR")
    return payload[0] == Command.SET_OPTION or (payload[0] == Command.QUERY and is_assignment)


class Channel:
    """Numbered packets on a `Link`.

    The caller sets the deadlines. The methods raise `Corrupt` or `ConnectionError`.
    """

    def __init__(self, link: Link) -> None:
        self.link = link
        self.sequence = 0
        self.set_count = 0
        """What the router has added to the server's `Com_set_option`."""

    async def read(self, limit: int = packets.LOGIN_BYTES_MAX) -> bytes:
        link, buffer = self.link, self.link.buffer
        while len(buffer) < HEADER_BYTES:
            await link.wait()
        # The header has the length in three bytes, lowest first, and then the sequence number.
        if (length := buffer[0] | buffer[1] << 8 | buffer[2] << 16) > limit:
            raise packets.violation(f"a packet has {length} bytes, and the limit is {limit}")
        self.sequence = buffer[3] + 1
        while len(buffer) < HEADER_BYTES + length:
            await link.wait()
        return link.take(HEADER_BYTES + length)[HEADER_BYTES:]

    async def read_answer(self, limit: int = packets.LOGIN_BYTES_MAX) -> bytes:
        """Read a server's packet, and raise `ServerError` if it is an error."""
        payload = await self.read(limit)
        if not payload:
            raise packets.violation("the server sent an empty packet")
        if payload[0] == ERROR:
            raise ServerError(payload)
        return payload

    def write(self, payload: bytes) -> None:
        self.link.write(packets.packet(self.sequence, payload))
        self.sequence += 1

    async def query(self, text: bytes) -> Result:
        """Run one statement, and repeat it if the session's own time limit interrupts it."""
        for _ in range(TIMEOUTS_MAX):
            try:
                return (await self.run_all([query(text)]))[0]
            except ServerError as error:
                if error.code not in TIMED_OUT:
                    raise
        return (await self.run_all([query(text)]))[0]

    async def run_all(self, payloads: Sequence[bytes]) -> list[Result]:
        """Send the commands at once. Raises the first error, after all answers have been read."""
        self.link.write(b"".join(map(packets.request, payloads)))
        results, failure = [], None
        for payload in payloads:
            try:
                results.append(await self._read_result())
            except ServerError as error:
                failure = failure or error
            else:
                self.set_count += _is_counted_as_set(payload)
        if failure is not None:
            raise failure
        return results

    async def _read_result(self) -> Result:
        first = await self.read_answer()
        if first[0] in (OK, EOF):
            return Result([], [], *packets.decode_ok(first))
        columns, _ = await self._read_until_eof()
        rows, end = await self._read_until_eof()
        return Result(columns, list(map(packets.decode_row, rows)), *packets.decode_ok(end))

    async def prepare(self, text: bytes) -> tuple[int, int]:
        """Return the statement's ID and the number of its columns."""
        self.link.write(packets.command(Command.PREPARE, text))
        first = await self.read_answer()
        # The answer has the ID at offset 1, and the numbers of columns and parameters at 5 and 7.
        # The definitions of the parameters and of the columns follow, if there are any.
        for count in (number(first, 7, 2), number(first, 5, 2)):
            if count:
                await self._read_until_eof()
        return number(first, 1, 4), number(first, 5, 2)

    async def _read_until_eof(self) -> tuple[list[bytes], bytes]:
        """Return the packets before the next EOF packet, and the EOF packet itself.

        A packet of nine or more bytes with the same first byte is a row.
        """
        payloads = []
        remaining_bytes = RESULT_BYTES_MAX
        while (payload := await self.read_answer(remaining_bytes))[0] != EOF or len(payload) >= 9:
            payloads.append(payload)
            remaining_bytes -= len(payload)
        return payloads, payload
