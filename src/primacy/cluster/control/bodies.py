"""The inputs of operator requests: JSON bodies and query parameters.

Their limits are enforced when the HTTP API decodes them, and appear in the OpenAPI document.
"""

from dataclasses import dataclass
from typing import Annotated

import msgspec

from primacy.cluster.control import durability, tasks
from primacy.cluster.control.durability import DegradeFailover, OnTimeout
from primacy.cluster.control.requests import FAILOVER_WITHIN_S, SWITCHOVER_WITHIN_S
from primacy.cluster.policy import AcksWord
from primacy.replication.pull.acks import AckOn

NAME_MAX = 32
"""The longest node name that the configuration allows."""
IDENT_MAX = 100
"""The longest id of a set of diverged transactions."""

TIMEOUT_MIN_S = 1.0
TIMEOUT_MAX_S = 600.0
COPY_TIMEOUT_MAX_S = 86400.0

NodeName = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_MAX)]
Ident = Annotated[str, msgspec.Meta(min_length=1, max_length=IDENT_MAX)]
Timeout = Annotated[
    float,
    msgspec.Meta(
        ge=TIMEOUT_MIN_S,
        le=TIMEOUT_MAX_S,
        description="Seconds to wait for completion before the request is withdrawn.",
    ),
]


class SwitchoverBody(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """A planned change of primary."""

    to: Annotated[NodeName | None, msgspec.Meta(description="Null selects the best replica.")] = (
        None
    )
    timeout_s: Timeout = SWITCHOVER_WITHIN_S
    force: Annotated[
        bool, msgspec.Meta(description="Go ahead even if slots or data would be left behind.")
    ] = False


class FailoverBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Promote although acknowledged writes may be only on `nodes`, which are gone for good."""

    nodes: Annotated[list[NodeName], msgspec.Meta(min_length=1, max_length=16)]
    accept_loss: Annotated[
        bool, msgspec.Meta(description="Confirms that writes held only by these nodes may be lost.")
    ]
    timeout_s: Timeout = FAILOVER_WITHIN_S


class PauseBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Suspend failovers and rejoins. Fencing stays active."""

    reason: Annotated[str, msgspec.Meta(max_length=500)] = ""


class ResumeBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """End a pause."""


PolicyTimeout = Annotated[
    float,
    msgspec.Meta(
        ge=TIMEOUT_MIN_S,
        le=TIMEOUT_MAX_S,
        description="Seconds to wait for it to take effect. It stays saved after a timeout.",
    ),
]


class DurabilityBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Changes to the durability policy. Null fields keep their current value."""

    acks: Annotated[int, msgspec.Meta(ge=0, le=16)] | AcksWord | None = None
    ack_on: AckOn | None = None
    on_timeout: OnTimeout | None = None
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=durability.TIMEOUT_MAX_S)] | None = None
    degrade_failover: DegradeFailover | None = None
    within_s: PolicyTimeout = durability.WITHIN_S


class DurabilityResetBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Restore the policy from the configuration file."""

    within_s: PolicyTimeout = durability.WITHIN_S


class DismissBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Mark diverged transactions as handled."""

    id: Annotated[Ident | None, msgspec.Meta(description="Null dismisses all entries.")] = None


class ReinitBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A new copy of the primary's data for one node."""

    node: NodeName
    give_up_data: Annotated[
        bool, msgspec.Meta(description="Confirms that the node's data may be replaced.")
    ]
    timeout_s: Annotated[
        float,
        msgspec.Meta(
            ge=TIMEOUT_MIN_S,
            le=COPY_TIMEOUT_MAX_S,
            description="Seconds to wait for the copy; then the request is withdrawn.",
        ),
    ] = tasks.REINIT_WITHIN_S


class RestartBody(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """Restart one node, or all of them one at a time."""

    node: Annotated[
        NodeName | None,
        msgspec.Meta(description="Null restarts all nodes, the primary last."),
    ] = None
    databases: bool = False
    agents: Annotated[
        bool,
        msgspec.Meta(description="Requires a `node` other than the one that serves the request."),
    ] = False
    timeout_s: Annotated[
        float,
        msgspec.Meta(
            ge=TIMEOUT_MIN_S,
            le=TIMEOUT_MAX_S,
            description="Seconds for each step of each node.",
        ),
    ] = tasks.RESTART_WITHIN_S
    force: Annotated[
        bool, msgspec.Meta(description="Go ahead even if slots or data would be left behind.")
    ] = False


# ---- Queries


@dataclass(frozen=True, slots=True)
class Count:
    """A query parameter that is a number from 1 to `maximum`."""

    name: str
    description: str
    default: int
    maximum: int


@dataclass(frozen=True, slots=True)
class Text:
    """A query parameter that names something."""

    name: str
    description: str
    length_max: int
    hint_if_missing: str = ""
    """Set if the parameter is required."""
    pattern: str = ""
    """A regular expression for the values that the operation accepts, for the OpenAPI document."""


Parameter = Count | Text


class EmptyQuery(msgspec.Struct, frozen=True):
    """The input of a read without parameters."""


class HistoryQuery(msgspec.Struct, frozen=True, kw_only=True):
    limit: int


class DecisionsQuery(msgspec.Struct, frozen=True, kw_only=True):
    last: int
    node: str | None = None


class DivergedQuery(msgspec.Struct, frozen=True, kw_only=True):
    id: str
