"""Decides when an interactive transaction, which holds the only writer, is rolled back.

A limit that the operator has set always applies. The default limits exist to protect other writers,
so they apply only while one is waiting.
"""

from primacy.engines.sqlite.server.spec import Limits
from primacy.sqlwire.protocol import ConnectionState, raised_limit_s

BLOCKING_IDLE_S = 5.0
BLOCKING_TOTAL_S = 30.0
UNCONTENDED_S = 3600.0
"""The default of both limits while no other client waits."""


def deadline_s(
    limits: Limits,
    state: ConnectionState,
    *,
    began_s: float,
    idle_since_s: float,
    blocking_since_s: float | None,
) -> float:
    """The time by which the transaction's next request must arrive.

    `blocking_since_s` is when it first kept another client waiting, or None if none waits now.
    From then on it has at least `BLOCKING_IDLE_S` to finish, however old it is.

    A client can raise each limit with `PRAGMA time_limit_s`, which `raised_limit_s` applies.
    """

    def end_s(since_s: float, configured_s: float | None, blocking_s: float) -> float:
        if configured_s is not None:
            return since_s + raised_limit_s(state, configured_s)
        if blocking_since_s is None:
            return since_s + raised_limit_s(state, UNCONTENDED_S)
        return max(since_s + raised_limit_s(state, blocking_s), blocking_since_s + BLOCKING_IDLE_S)

    return min(
        end_s(began_s, limits.transaction_total_s, BLOCKING_TOTAL_S),
        end_s(idle_since_s, limits.transaction_idle_s, BLOCKING_IDLE_S),
    )
