"""What a database server is doing for its clients. It is only displayed."""

from typing import Protocol, runtime_checkable

import msgspec

LONG_S = 5.0
"""A transaction that has been open for this long is listed."""
LISTED_MAX = 10


class OpenTransaction(msgspec.Struct, frozen=True):
    """A client's open transaction.

    Its SQL text is left out, because that could reveal data to the holder of a read-only token.
    """

    age_s: float
    session: str = ""
    user: str = ""
    state: str = ""


class Activity(msgspec.Struct, frozen=True, kw_only=True):
    """A server's version, its number of clients and their long transactions."""

    version: str
    connections: int
    """The number of applications' connections, without those of replicas and the agent."""
    long_transactions: tuple[OpenTransaction, ...] = ()
    """The oldest first."""
    id_ages: dict[str, int] = {}
    """On PostgreSQL, the ages of the oldest unfrozen "transaction" and "multixact" IDs."""


@runtime_checkable
class ReportsActivity(Protocol):
    async def activity(self) -> Activity:
        """Raises `PrimacyError` if the server does not answer."""
        ...
