"""A fake PostgreSQL server for tests of session mode."""

from tests.integration.routing.conftest import ToyDatabase

from primacy.routing.pgwire import messages
from primacy.routing.pgwire.messages import READY, Auth, message

GREETING = messages.authentication(Auth.OK) + READY
QUERY = message(b"Q", b"COMMIT\0")
NO_ROOM = messages.fatal("53300", "too many connections")
CHUNK = bytes(1 << 16)


class FakePostgres(ToyDatabase):
    """Trusts every login, and answers each query with one row of `chunk_count` chunks."""

    chunk_count = sent_count = left_count = 0
    refusal_count = 0
    """It refuses this many further logins for lack of room."""

    async def _talk(self, reader, writer):
        await reader.readexactly(int.from_bytes(await reader.readexactly(4)) - 4)
        if self.refusal_count:
            self.refusal_count -= 1
            return writer.write(NO_ROOM)
        writer.write(GREETING)
        while True:
            if await reader.readexactly(5) == messages.TERMINATE:
                self.left_count += 1
                return writer.close()
            self.received_bytes += 5 + len(await reader.readexactly(len(QUERY) - 5))
            await self.is_reading.wait()
            writer.write(b"D" + (4 + self.chunk_count * len(CHUNK)).to_bytes(4))
            for _ in range(self.chunk_count):
                writer.write(CHUNK)
                self.sent_count += 1
                await writer.drain()
            writer.write(READY)
