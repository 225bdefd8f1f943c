"""The socket of one client, with the answers that have not been sent yet."""

from contextlib import suppress

from primacy.routing.pgwire.blocking import CHUNK_BYTES, BlockingLink


class ClientGone(Exception):
    """The client's connection cannot be used any more. A shard's raises `OSError` instead."""


class Client:
    def __init__(self, link: BlockingLink) -> None:
        self.link = link
        self.is_ready = False
        """Whether the login is over."""
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0

    def send(self, data: bytes) -> None:
        """Queue a message. The queue is written once it is large, or by `flush`."""
        self._unsent.append(data)
        self._unsent_bytes += len(data)
        if self._unsent_bytes > CHUNK_BYTES:
            self.flush()

    def send_notice(self, data: bytes) -> None:
        """Send a shard's notice at once, but not during the login.

        If the client has left, the statement goes on, as it would on a server.
        """
        if self.is_ready:
            with suppress(ClientGone):
                self.flush(data)

    def flush(self, last: bytes = b"") -> None:
        """Write the queued messages, followed by `last`."""
        data = b"".join(self._unsent) + last
        self._unsent.clear()
        self._unsent_bytes = 0
        try:
            self.link.write(data)
        except OSError as error:
            raise ClientGone from error
