"""The result of a statement as the client receives it, and the portal that hands it out."""

from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from tempfile import SpooledTemporaryFile

from primacy.gateway.postgresql.errors import SqlError
from primacy.gateway.postgresql.shard import Reply
from primacy.gateway.postgresql.text import Statement
from primacy.routing.pgwire.queries import Bind, first_messages
from primacy.sharding.sessions.results import SPOOL_MEMORY_BYTES

ALL_ROWS = 1 << 62
NAMED_MAX = 10_000
NAMED_BYTES_MAX = 128 << 20


@dataclass(slots=True)
class Output:
    tag: bytes = b""
    """If it ends with a space, the number of rows follows."""
    chunks: Iterator[bytes] | None = None
    """Runs of DataRow messages."""
    description: bytes = b""
    """The RowDescription message, if the statement is a simple query."""
    reply: Reply | None = None
    """The answer of a shard whose rows are passed on. It has the tag once they are all read."""

    def close(self) -> None:
        if isinstance(self.chunks, Generator):
            self.chunks.close()


class Portal:
    """A statement with its parameters and, once it has run, the position in its rows."""

    def __init__(
        self, statement: Statement, bind: Bind | None, output: Output | None = None
    ) -> None:
        self.statement = statement
        self.bind = bind
        self.output = output
        self.is_held = False
        """It is a cursor that outlasts its transaction."""
        self.is_committed = False
        """Whether it is such a cursor and its transaction has committed, so that it stays open."""
        self.is_finished = False
        self.count = 0
        """The number of rows of the latest `take`."""
        # The current run of DataRow messages, and the offset of the first one not handed out.
        self._rest = b""
        self._offset = 0

    def take(self, limit: int) -> Iterator[bytes]:
        """Yield up to `limit` further rows, as runs of DataRow messages.

        As in PostgreSQL, the portal is finished only when it runs out of rows before the limit.
        """
        self.count = 0
        chunks = (self.output and self.output.chunks) or iter(())
        while self.count < limit:
            if self._offset == len(self._rest):
                self._rest, self._offset = next(chunks, b""), 0
            if not self._rest:
                self.is_finished = True
                return
            start = self._offset
            count, self._offset = first_messages(self._rest, start, limit - self.count)
            self.count += count
            yield self._rest[start : self._offset]

    def close(self) -> None:
        if self.output is not None:
            self.output.close()


def spooled(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Read all rows now, and keep them in a temporary file."""

    def replay() -> Iterator[bytes]:
        with SpooledTemporaryFile(SPOOL_MEMORY_BYTES) as file:
            for each in chunks:
                file.write(len(each).to_bytes(8) + each)
            file.seek(0)
            # `spooled` consumes this, so that all rows are read before it returns.
            yield b""
            while size := file.read(8):
                yield file.read(int.from_bytes(size))

    next(rows := replay())
    return rows


class Named[T]:
    """A session's prepared statements or its portals. The unnamed one is always replaced.

    `missing_state` and `duplicate_state` are the SQLSTATEs of the errors about a name.
    """

    def __init__(self, kind: str, missing_state: str, duplicate_state: str) -> None:
        self.items: dict[bytes, T] = {}
        self._sizes: dict[bytes, int] = {}
        self._size_bytes = 0
        self._kind = kind
        self._missing_state, self._duplicate_state = missing_state, duplicate_state

    def find(self, name: bytes) -> T:
        if (item := self.items.get(name)) is None:
            raise SqlError(self._missing_state, f"{self._label(name)} does not exist")
        return item

    def check_room(self, name: bytes, size_bytes: int) -> None:
        if name in self.items:
            raise SqlError(self._duplicate_state, f"{self._label(name)} already exists")
        if len(self.items) >= NAMED_MAX or self._size_bytes + size_bytes > NAMED_BYTES_MAX:
            raise SqlError(
                "54000",
                f"a session can have {NAMED_MAX} {self._kind}s of {NAMED_BYTES_MAX} bytes in all",
                "Close those that are no longer needed.",
            )

    def add(self, name: bytes, item: T, size_bytes: int) -> None:
        if name:
            self.check_room(name, size_bytes)
            self._sizes[name] = size_bytes
            self._size_bytes += size_bytes
        self.items[name] = item

    def remove(self, name: bytes) -> T | None:
        self._size_bytes -= self._sizes.pop(name, 0)
        return self.items.pop(name, None)

    def _label(self, name: bytes) -> str:
        return (
            f'{self._kind} "{name.decode(errors="replace")}"' if name else f"unnamed {self._kind}"
        )
