"""How many of a server's connections its applications use, and the findings about that. No I/O."""

from collections.abc import Iterator

import msgspec

from primacy.codes import FindingCode
from primacy.model import Finding

WARNING_SHARE = 0.8
_REMEDY = (
    "Find the client with `primacy sessions`, and stop it or end its sessions with `--end ADDRESS`."
    " If the applications need that many, raise max_connections with `primacy config apply`."
)


class Occupancy(msgspec.Struct, frozen=True, kw_only=True):
    used: int
    limit: int
    """What `max_connections` leaves for applications, after the reserve and primacy's own."""
    busy: int = 0
    """The connections that are running a statement."""
    holder: str = ""
    """The user with the most connections, with its application or address if the server knows."""
    held: int = 0
    """The number of that user's connections."""

    @property
    def free(self) -> int:
        return max(0, self.limit - self.used)

    @property
    def is_low(self) -> bool:
        return self.used > 0 and self.used >= WARNING_SHARE * self.limit

    def findings(self, *, is_blocked: bool) -> Iterator[Finding]:
        """`is_blocked` says that commits are waiting for replicas.

        A waiting commit keeps its connection after its client has given up, and each retry takes
        another. `WRITERS_HELD` makes the routers keep the last ones for the read-only ports.
        """
        most = f"{self.holder} has the most: {self.held}"
        limit = f"{self.limit} connections that max_connections leaves for applications"
        if self.used and not self.free:
            message = f"logins are refused, because all {limit} are in use. {most}"
            code = FindingCode.CONNECTIONS_EXHAUSTED
            yield Finding("database", "critical", message, _REMEDY, is_problem=True, code=code)
        elif self.is_low:
            message = f"{self.used} of the {limit} are in use. {most}"
            yield Finding("database", "warning", message, _REMEDY, code=FindingCode.CONNECTIONS_LOW)
        if is_blocked and self.busy >= max(1, self.free):
            yield Finding(
                "database",
                "critical",
                f"the read-write ports take no new logins, because {self.busy} of the {limit} are"
                " waiting behind blocked commits",
                "Follow the remedy for the blocked writes. The read-only ports still take logins.",
                is_problem=True,
                code=FindingCode.WRITERS_HELD,
            )
