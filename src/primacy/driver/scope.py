"""Shares read-your-writes tokens between all connections that one web request uses.

A *token* names a transaction, and a read waits until its connection's token is visible on the
server. Raising one connection's token to another's therefore lets it see the other's writes.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from primacy.sqlwire.tokens import later


class Holder(Protocol):
    """A connection, with the name of its cluster and its token."""

    cluster: str
    token: str


class TokenScope:
    """The newest token of each cluster. Connections join when they run a statement."""

    def __init__(self, tokens: dict[str, str]) -> None:
        self._tokens = dict(tokens)
        self._holders: set[Holder] = set()
        self._lent: dict[Holder, tuple[str, str]] = {}
        """For each connection whose token was raised: its own token, and the one it was given."""

    def join(self, holder: Holder) -> None:
        """Add a connection, and raise its token to the scope's newest token for its cluster."""
        self._holders.add(holder)
        newest = self.tokens()[holder.cluster]
        if newest != holder.token:
            own_token, _ = self._lent.get(holder, (holder.token, ""))
            self._lent[holder] = own_token, newest
            holder.token = newest

    def tokens(self) -> dict[str, str]:
        """Return the newest token of each cluster, including those that the connections hold."""
        for holder in list(self._holders):
            self._tokens[holder.cluster] = later(holder.token, self._tokens.get(holder.cluster, ""))
        return self._tokens

    def close(self) -> None:
        """Give each connection its own token back, unless it has seen a newer one meanwhile.

        A lent token may name a transaction that was lost, and must not stay on a pooled connection.
        """
        for holder, (own_token, lent_token) in list(self._lent.items()):
            if holder.token == lent_token:
                holder.token = own_token


current_scope: ContextVar[TokenScope | None] = ContextVar("primacy_tokens", default=None)


@contextmanager
def token_scope(tokens: dict[str, str]) -> Iterator[TokenScope]:
    """Within the block, reads see the given tokens and the writes of every connection used."""
    scope = TokenScope(tokens)
    previous = current_scope.set(scope)
    try:
        yield scope
    finally:
        current_scope.reset(previous)
        scope.close()
